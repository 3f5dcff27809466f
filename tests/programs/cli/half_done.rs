//! `list --half-done` and `show` report the progress of interrupted work, and three commands let that work resume.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use serde_json::json;
use tower_idempotency::{EncryptedStore, EncryptionKeys, OnAbandoned, Once, Ran, Store};

use crate::cli::{
    commands::on_sqlite,
    program::{Program, SCOPE, Service, claimed, has_all, id, numbers},
};

#[tokio::test(flavor = "multi_thread")]
async fn only_interrupted_records_with_steps_are_half_done() {
    let (program, store, _folder) = on_sqlite().await;
    claimed(&store, &id(SCOPE, "no steps"), Duration::ZERO).await;
    claimed(&store, &id(SCOPE, "running"), Duration::from_secs(3600)).await;
    let none = program.run(&["list", "--half-done"]);
    assert!(none.code == Some(0) && none.out.is_empty() && none.error.lines().count() == 1, "{none:?}");
    let service = Service::start(store.clone()).await;
    for key in ["finished", "completed"] {
        service.charge(key).await;
    }
    let begun = Once::new(store.clone()).key(SCOPE, "begun").run(async |attempt| {
        attempt.step("charge", async |_| Err::<(), _>("timeout")).await.unwrap_err();
        Err::<(), ()>(())
    });
    begun.await.unwrap_err();
    Service::start(EncryptedStore::new(store, EncryptionKeys::new(1, [1; 32]))).await.charge("sealed").await;

    let listed = program.json(&["list", "--half-done"]);
    let listed: Vec<_> = listed.iter().map(|record| json!([record["key"], record["steps"]])).collect();
    let expected = [
        json!(["begun", [{ "name": "charge", "is_finished": false }]]),
        json!(["finished", [{ "name": "reserve", "is_finished": true }]]),
        json!(["sealed", null]),
    ];
    assert_eq!(listed, expected);
    let text = program.says(&["list", "--half-done"]);
    let column = text.find("STEPS").unwrap();
    let steps: Vec<_> = text.lines().map(|line| &line[column..]).collect();
    let key = program.json(&["list", "--half-done"])[0]["unfinished"][0]["key"].take();
    let ["STEPS", begun, "reserve", sealed] = steps[..] else { panic!("{text}") };
    assert!(has_all(begun, &["charge", key.as_str().unwrap()]) && sealed.contains("encrypted"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn json_keeps_the_numbers_of_a_result_exact() {
    let (program, store, _folder) = on_sqlite().await;
    let work = Once::new(store).key("", "k").run(async |attempt| {
        attempt.step("mint", async |_| Ok::<_, ()>(u128::MAX)).await.unwrap();
        Err::<(), ()>(())
    });
    work.await.unwrap_err();
    let shown = program.says(&["show", "k", "--json", "--body"]);
    assert!(shown.contains(&format!(r#""result":{}}}"#, u128::MAX)), "{shown}");
    assert_eq!(program.json(&["show", "k", "--body"])[0]["steps"][0]["name"], "mint");
}

/// Work whose payout gets no reply, under `Refuse`.
struct Payouts {
    once: Once,
    /// The key and the stable key of each call.
    sent: Arc<Mutex<Vec<[String; 2]>>>,
}

impl Payouts {
    fn on(store: impl Store) -> Self {
        let once = Once::new(store).recommended().on_abandoned(OnAbandoned::Refuse);
        Self { once: once.store_timeout(Duration::from_secs(60)), sent: Arc::default() }
    }

    async fn run(&self) -> Option<u128> {
        let sent = self.sent.clone();
        let work = self.once.key(SCOPE, "payout").input("100 EUR").run(async move |attempt| {
            attempt.decide("order", async || Ok(())).await?;
            attempt.step("reserve", async |_| Ok(())).await?;
            let pay = async |key| {
                sent.lock().unwrap().push([key, attempt.stable_key("pay out")]);
                Err("timeout")
            };
            attempt.step("pay out", pay).await
        });
        work.await.ok().map(Ran::into_result)
    }
}

fn on_step<'a>(command: &'a str, step: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    on_step_after("1", command, step, more)
}

fn on_step_after<'a>(attempt: &'a str, command: &'a str, step: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    [&[command, "payout", step, "--scope", SCOPE, "--attempt", attempt, "--yes"], more].concat()
}

pub(super) async fn lets_work_go_on(program: &Program, store: impl Store) {
    let (payouts, start) = (Payouts::on(store), SystemTime::now() - Duration::from_secs(1));
    assert_eq!(payouts.run().await, None);
    let [key, stable_key] = payouts.sent.lock().unwrap()[0].clone();
    let listed = program.json(&["list", "--half-done"]).into_iter().find(|record| record["key"] == "payout").unwrap();
    let began = listed["unfinished"][0]["began"].as_str().unwrap();
    assert!((start..SystemTime::now()).contains(&humantime::parse_rfc3339(began).unwrap()), "{began}");
    let unfinished = json!([{ "name": "pay out", "began": began, "key": key, "stable_key": stable_key }]);
    let show = ["show", "payout", "--scope", SCOPE];
    assert_eq!([&listed["unfinished"], &program.json(&show)[0]["unfinished"]], [&unfinished; 2]);
    let row = format!("order (decided), reserve, \"pay out\" (begun {began}, key {key})\n");
    assert!(program.says(&["list", "--half-done"]).contains(&row));
    let shown = program.says(&show);
    assert!([began, &key, &stable_key, "decision  order"].iter().all(|part| shown.contains(part)), "{shown}");

    program.refuses(&on_step("settle-step", "reserve", &["--result", "1"]), 3, &["reserve", "`resume`"]);
    program.refuses(&on_step("retract-step", "payout", &[]), 3, &["\"pay out\""]);
    for invalid in ["po_1", "", "1 2", "{'id': 1}"] {
        program.refuses(&on_step("settle-step", "pay out", &["--result", invalid]), 2, &["JSON"]);
    }
    program.refuses(&on_step("retract-step", "pay out", &[]), 2, &["`attempt_id`"]);
    let first = listed["attempt_id"].as_str().unwrap();
    program.refuses(&["retract-step", "payout", "pay out", "--scope", SCOPE, "--attempt", first], 2, &["--yes"]);
    let resumed = program.run(&["resume", "payout", "--scope", SCOPE, "--attempt", first, "--yes"]);
    assert!(resumed.code == Some(0) && has_all(&resumed.error, &["warning", "\"pay out\""]), "{resumed:?}");
    assert_eq!((payouts.run().await, payouts.sent.lock().unwrap().len()), (None, 1));

    assert_eq!(program.json(&on_step_after(first, "retract-step", "pay out", &[]))[0]["outcome"], "retracted-step");
    assert!(program.says(&["list", "--half-done"]).contains("(retracted)"));
    assert_eq!([payouts.run().await, payouts.run().await], [None; 2]);
    let attempt = || program.attempt_id(SCOPE, "payout");
    program.says(&on_step_after(&attempt(), "settle-step", "pay out", &["--result", "\"a text\""]));
    assert_eq!(payouts.run().await, None);
    program.says(&on_step_after(&attempt(), "settle-step", "pay out", &["--result", &u128::MAX.to_string()]));
    assert_eq!(payouts.run().await, Some(u128::MAX));
    assert_eq!(*payouts.sent.lock().unwrap(), [[key.clone(), stable_key.clone()], [key, stable_key]]);
    program.refuses(&on_step("retract-step", "pay out", &[]), 3, &["completed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_work_goes_on_only_with_the_key_of_the_service() {
    let (program, store, folder) = on_sqlite().await;
    let payouts = Payouts::on(EncryptedStore::new(store.clone(), EncryptionKeys::new(1, [1; 32])));
    payouts.run().await;
    let [right, wrong] = [1, 2].map(|byte| {
        let file = folder.path().join(format!("key-{byte}"));
        fs::write(&file, [byte; 32]).unwrap();
        format!("1:{}", file.display())
    });
    program.refuses(&on_step("settle-step", "pay out", &["--result", "7"]), 2, &["--encryption-key"]);
    program.refuses(&on_step("retract-step", "pay out", &["--encryption-key", &wrong]), 2, &["--encryption-key"]);
    let program = program.with(&["--encryption-key", &right]);
    assert!(program.says(&["list", "--half-done"]).contains(&payouts.sent.lock().unwrap()[0][0]));
    // As Notepad saves it.
    let file = folder.path().join("result.json");
    fs::write(&file, "\u{feff}\r\n7\r\n").unwrap();
    let attempt = program.attempt_id(SCOPE, "payout");
    program.says(&on_step_after(&attempt, "settle-step", "pay out", &["--result", &format!("@{}", file.display())]));
    assert!(store.lookup(&id(SCOPE, "payout")).await.unwrap().unwrap().steps.unwrap().is_sealed());
    assert_eq!(payouts.run().await, Some(7));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_running_key_are_not_changed() {
    let (program, store, _folder) = on_sqlite().await;
    claimed(&store, &id(SCOPE, "payout"), Duration::from_secs(3600)).await;
    support::prelude::take_over_id(&store, &id(SCOPE, "payout")).await;
    let listed = program.run(&["list", "--half-done"]);
    assert!(listed.out.is_empty() && numbers(&listed.error) == [1], "{listed:?}");
    program.refuses(&on_step("settle-step", "pay out", &["--result", "7"]), 3, &["lease"]);
    program.refuses(&on_step("retract-step", "pay out", &[]), 3, &["lease"]);
    program.refuses(&["resume", "payout", "--scope", SCOPE, "--attempt", "1", "--yes"], 3, &["lease"]);
}
