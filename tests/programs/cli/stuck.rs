//! `list` shows the keys that the recovery scan of a service has found to be stuck.

use std::time::Duration;

use support::calls::until;
use tower_idempotency::{OnAbandoned, Once};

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
    assert_eq!(program.run(&["resume", "k", "--yes"]).code, Some(0));
    assert!(program.json(&["list"])[0]["stuck"].is_null() && !program.says(&["list"]).contains("stuck"));
}
