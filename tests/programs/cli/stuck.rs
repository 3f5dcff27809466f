//! The CLI points out the keys that neither a retry nor a recovery can finish.

use std::time::Duration;

use support::{calls::until, sockets::PATIENCE};
use tower_idempotency::{Attempt, OnAbandoned, Once, StepError};

use crate::cli::commands::on_sqlite;

#[tokio::test(flavor = "multi_thread")]
async fn a_list_marks_a_stuck_key_until_an_operator_acts() {
    let (program, store, _folder) = on_sqlite().await;
    let once = Once::new(store).recommended().on_abandoned(OnAbandoned::Refuse);
    let once = once.recover_after(Duration::from_millis(100));
    once.key("", "k").run(async |_| Err::<(), _>("timeout")).await.unwrap_err();
    let marked = until("it is marked", || async { program.json(&["list", "--half-done"]).pop() }).await;
    assert!(marked["stuck"] == "blocked" && marked["status"] == "abandoned" && marked["attempt"] == 1, "{marked}");
    assert!(marked["expires_in_seconds"].is_null() && program.says(&["list"]).contains(" stuck "));
    drop(once);
    assert_eq!(program.run(&["resume", "k", &program.attempt("", "k"), "--yes"]).code, Some(0));
    assert!(program.json(&["list"])[0]["stuck"].is_null() && !program.says(&["list"]).contains("stuck"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_promises_to_continue_a_key_with_a_void_result() {
    for repeats_a_name in [false, true] {
        let (program, store, _folder) = on_sqlite().await;
        program.says(&["migrate", "--receipts"]);
        let once = Once::new(store).resumable().store_timeout(PATIENCE);
        let order = async move |attempt: Attempt| -> Result<(), StepError<&str>> {
            let is_rerun = attempt.is_rerun();
            attempt.step("charge", async |_| Ok(())).await?;
            let shipped = attempt.step("ship", async |_| if is_rerun { Ok(()) } else { Err("timeout") }).await;
            if repeats_a_name && !is_rerun {
                attempt.step("charge", async |_| Ok(())).await?;
            }
            shipped
        };
        once.key("", "k").run(order).await.unwrap_err();

        assert_eq!(program.says(&["show", "k"]).contains("void"), repeats_a_name);
        for command in
            [&["resume", "k"][..], &["retract-step", "k", "ship"], &["settle-step", "k", "ship", "--result", "null"]]
        {
            let ran = program.run(&[command, &[&program.attempt("", "k"), "--yes"]].concat());
            assert_eq!(ran.code, Some(0), "{ran:?}");
            assert_eq!(ran.error.contains("void"), repeats_a_name, "{ran:?}");
            assert_eq!(ran.out.contains("continues"), !repeats_a_name, "{ran:?}");
        }
        assert_eq!(once.key("", "k").run(order).await.is_err(), repeats_a_name);
    }
}
