//! `list --half-done` shows the interrupted records that have done something, and `show` their results.

use std::{future::pending, time::Duration};

use futures_util::FutureExt;
use serde_json::json;
use tower_idempotency::{EncryptedStore, EncryptionKeys, Once};

use crate::cli::{
    commands::on_sqlite,
    program::{SCOPE, Service, claimed, id},
};

#[tokio::test(flavor = "multi_thread")]
async fn only_interrupted_records_with_steps_are_half_done() {
    let (program, store, _folder) = on_sqlite().await;
    claimed(&store, &id(SCOPE, "no steps"), Duration::ZERO).await;
    claimed(&store, &id(SCOPE, "running"), Duration::from_secs(3600)).await;
    assert_eq!(program.run(&["list", "--half-done"]).error, "no records\n");
    let service = Service::start(store.clone()).await;
    for key in ["finished", "completed"] {
        service.charge(key).await;
    }
    let begun = Once::new(store.clone()).key(SCOPE, "begun").run(async |attempt| {
        assert!(attempt.step("charge", |_| pending::<Result<(), ()>>()).now_or_never().is_none());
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
    assert_eq!(steps, ["STEPS", "charge (begun)", "reserve", "(encrypted or unreadable)"]);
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
