//! The CLI reads a service's encryption keys from `IDEMPOTENCY_ENCRYPTION_KEYS`.

use std::{fs, sync::Arc};

use axum::{Router, http::StatusCode, routing::post};
use support::sockets::{Answer, Http, PATIENCE, Version, serve};
use tower_idempotency::{Attempt, EncryptedStore, IdempotencyLayer, OnAbandoned, Once, StepError, Store};

use crate::cli::{
    commands::on_sqlite,
    program::{Program, Ran, SCOPE, Service, has_all, outcomes, settle_as_charged},
};

const VARIABLE: &str = "IDEMPOTENCY_ENCRYPTION_KEYS";
const OLD: &str = "1:f1e2d3c4b5a69788fedcba0987654321abcdef0a1b2c3d4e5f6a7b8c9dae0bfc";
const NEW: &str = "2:5ac3e1f09b7d2486a0cdef135792468ace0bdf1e2d3c4b5a69788796a5b4c3d2";

/// Runs a command with this value in the variable, and checks that it prints no part of a key.
#[track_caller]
fn run(program: &Program, keys: &str, arguments: &[&str]) -> Ran {
    let output = tokio::task::block_in_place(|| program.command(arguments).env(VARIABLE, keys).output());
    let ran = Ran::from(output.unwrap());
    let printed = format!("{}{}", ran.out, ran.error).to_lowercase();
    let mut parts = [OLD, NEW].into_iter().flat_map(|key| (2..=54).map(move |start| &key[start..start + 12]));
    assert_eq!(parts.find(|part| printed.contains(part)), None, "{ran:?}");
    ran
}

#[track_caller]
fn succeeds(program: &Program, keys: &str, arguments: &[&str]) -> String {
    let ran = run(program, keys, arguments);
    assert_eq!(ran.code, Some(0), "{arguments:?}: {ran:?}");
    ran.out
}

/// Sends a request to a keyed service whose gateway times out. The response has the step's key or result.
async fn charge(store: &Arc<dyn Store>, keys: &str, key: &str) -> Answer {
    let layer = IdempotencyLayer::new(EncryptedStore::new(store.clone(), keys.parse().unwrap()));
    let layer = layer.scope(|_| Some(SCOPE.into())).store_timeout(PATIENCE).recommended();
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    let handler = async |attempt: Attempt| match attempt.step("charge", async |key| Err::<String, _>(key)).await {
        Ok(charge) => (StatusCode::CREATED, charge),
        Err(StepError::Failed(key)) => (StatusCode::GATEWAY_TIMEOUT, key),
        Err(other) => panic!("{other:?}"),
    };
    let server = serve(Router::new().route("/", post(handler)).route_layer(layer)).await;
    Http::new(Version::Http1).post(&server, "/", key, "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn keyed_records_are_listed_settled_shown_and_erased_with_the_keys_in_the_variable() {
    let (program, store, _folder) = on_sqlite().await;
    let rotated = format!("{NEW},{OLD}");
    let pasted = format!(" {} ,\r\n {OLD}\r\n", NEW.to_uppercase().replace(':', " : "));
    let sent = [charge(&store, OLD, "old").await, charge(&store, &rotated, "new").await];
    let listed = succeeds(&program, &pasted, &["list", "--half-done"]);
    assert!(sent.iter().all(|sent| sent.status == 504 && listed.contains(sent.text())), "{listed}");

    let attempt = program.attempt(SCOPE, "new");
    let settle_step = ["settle-step", "new", "charge", "--scope", SCOPE, &attempt, "--result", "\"ch_1\"", "--yes"];
    program.refuses(&settle_step, 2, &[VARIABLE]);
    succeeds(&program, &pasted, &settle_step);
    assert_eq!(charge(&store, &rotated, "new").await.text(), "ch_1");

    let settle = settle_as_charged("old");
    succeeds(&program, &pasted, &settle);
    assert_eq!(charge(&store, &rotated, "old").await.text(), "charged");
    // The response is encrypted with the first key of the list.
    assert_eq!(succeeds(&program, NEW, &["show", "old", "--scope", SCOPE, "--body"]), "charged");

    succeeds(&program, &pasted, &["erase", "old", "--scope", SCOPE, "--yes"]);
    assert_eq!(charge(&store, &rotated, "old").await.problem(), "not-replayable");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_variable_stops_only_the_commands_that_would_use_it() {
    let (program, store, folder) = on_sqlite().await;
    let service = Service::start(store.clone()).await;
    service.charge("interrupted").await;
    service.charge("completed").await;
    let show = ["show", "completed", "--scope", SCOPE];
    for keys in ["", &NEW[2..], &NEW[..65], &format!("{NEW},"), &format!("{NEW},{NEW}"), &format!("{NEW} {OLD}")] {
        for command in [&show[..], &["list", "--half-done", "--json"], &["list"], &["stats"]] {
            let ran = run(&program, keys, command);
            assert!(ran.code == Some(2) && ran.out.is_empty() && has_all(&ran.error, &[VARIABLE, "entry"]), "{ran:?}");
        }
    }
    assert!(succeeds(&program, NEW, &["--help"]).contains(VARIABLE));

    let file = folder.path().join("key");
    fs::write(&file, [1; 32]).unwrap();
    let flag = format!("--encryption-key=1:{}", file.display());
    let with_flag = [&show[..], &[&flag]].concat();
    let forget = ["forget", "completed", "--scope", SCOPE, "--yes", &program.attempt(SCOPE, "completed")];
    for command in [&with_flag[..], &["migrate"], &["schema"], &["purge", "--yes"], &forget] {
        succeeds(&program, &NEW[2..], command);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variable_of_another_service_writes_nothing_that_this_one_cannot_read() {
    let settle = settle_as_charged("k");
    let (plain, store, _folder) = on_sqlite().await;
    assert_eq!(Service::start(store).await.charge("k").await.status, 504);
    let (encrypted, store, _folder) = on_sqlite().await;
    assert_eq!(charge(&store, OLD, "k").await.status, 504);
    for program in [plain, encrypted] {
        let ran = run(&program, NEW, &settle);
        assert!(ran.code == Some(2) && ran.error.contains(VARIABLE), "{ran:?}");
        assert_eq!(program.json(&["stats"])[0]["abandoned"], 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variable_does_not_encrypt_the_record_of_a_plain_job_on_the_same_table() {
    let (program, store, folder) = on_sqlite().await;
    charge(&store, OLD, "open").await;
    charge(&store, OLD, "done").await;
    succeeds(&program, OLD, &settle_as_charged("done"));
    let once = Once::new(store).recommended().store_timeout(PATIENCE);
    let pay = async |attempt: Attempt| attempt.step("pay", async |_| Err::<u32, _>("timeout")).await;
    once.key("payroll", "may").run(pay).await.unwrap_err();
    // This key has no steps, so only its scope shows that its job does not encrypt.
    once.key("reports", "april").run(async |_| Ok::<_, ()>(4)).await.unwrap();
    once.key("reports", "may").run(async |_| Err::<u32, _>("timeout")).await.unwrap_err();

    let settle_step = ["settle-step", "may", "pay", "--result", "1"];
    let options = ["--scope", "payroll", &program.attempt("payroll", "may"), "--yes"];
    for command in [
        &settle_step[..],
        &["retract-step", "may", "pay"],
        &["resume", "may"],
        &["settle", "may", "--result", "1", "--retention", "1d"],
    ] {
        let ran = run(&program, OLD, &[command, &options].concat());
        assert!(ran.code == Some(2) && ran.error.contains(VARIABLE), "{command:?}: {ran:?}");
    }
    let file = folder.path().join("findings");
    let resume = |(scope, key)| {
        let attempt = program.attempt_id(scope, key);
        format!(r#"{{"scope":"{scope}","key":"{key}","attempt_id":"{attempt}","action":"resume"}}"#)
    };
    fs::write(&file, [(SCOPE, "open"), ("payroll", "may"), ("reports", "may")].map(resume).join("\n")).unwrap();
    let ran = run(&program, OLD, &["apply", file.to_str().unwrap(), "--yes"]);
    assert_eq!(outcomes(&ran.error), [1, 0, 2, 0, 0], "{ran:?}");

    // The message advises to unset the variable.
    assert_eq!(program.run(&[&settle_step[..], &options].concat()).code, Some(0));
    once.key("payroll", "may").run(pay).await.unwrap();
    once.key("reports", "may").run(async |_| Ok::<_, ()>(5)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_read_with_quotes_line_breaks_and_byte_order_marks() {
    let (program, store, folder) = on_sqlite().await;
    charge(&store, NEW, "k").await;
    let attempt = program.attempt(SCOPE, "k");
    for list in [format!("\"{NEW},{OLD}\""), format!("\u{feff}\r\n{NEW}\r\n{OLD}\r\n"), format!("'{NEW}\n{OLD}'")] {
        succeeds(&program, &list, &["resume", "k", "--scope", SCOPE, &attempt, "--yes"]);
    }
    let wrong_first = run(&program, &format!("{OLD}\n{NEW}"), &["resume", "k", "--scope", SCOPE, &attempt, "--yes"]);
    assert!(wrong_first.code == Some(2) && wrong_first.error.contains("first key"), "{wrong_first:?}");
    succeeds(&program, NEW, &settle_as_charged("k"));

    let file = folder.path().join("key");
    let flag = format!("--encryption-key=2:{}", file.display());
    let text = format!("\u{feff}{}\r\n", &NEW[2..]);
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for content in [text.as_bytes(), &utf16] {
        fs::write(&file, content).unwrap();
        assert_eq!(program.says(&["show", "k", "--scope", SCOPE, "--body", &flag]), "charged");
    }
    // This field says whether the body is unreadable.
    assert_eq!(program.json(&["show", "k", "--scope", SCOPE, &flag])[0]["response"]["is_encrypted"], false);
    assert_eq!(program.json(&["show", "k", "--scope", SCOPE])[0]["response"]["is_encrypted"], true);
}
