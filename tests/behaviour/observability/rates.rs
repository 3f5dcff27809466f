//! Warnings are throttled: an incident logs a few lines, with a count of the suppressed warnings and their keys.

use support::{log::Log, prelude::*};
use tower_idempotency::{Once, Purge};

const LEFT_OUT: &str = "warnings_left_out";
const MINUTE: Duration = Duration::from_secs(61);

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key-{number}")).collect()
}

#[tokio::test(start_paused = true)]
async fn many_takeovers_are_one_warning_and_one_count_with_their_keys() {
    let ((log, _guard), layer) =
        (Log::start(), IdempotencyLayer::new(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun));
    for key in keys(300) {
        interrupt(&layer, &key).await;
        charge(&layer, &key, &Charges::free()).await;
    }
    assert_eq!(log.lines(&["WARN"]).len(), 2, "one abandoned run, and one takeover");

    sleep(MINUTE).await;
    let hash = record("key-1").key_hash();
    for warning in ["key_taken_over", "run_abandoned"] {
        assert_eq!(log.events(LEFT_OUT, &["WARN", warning, "count=299", &hash]).len(), 1);
    }
    assert_eq!(log.lines(&["WARN"]).len(), 4);
    interrupt(&layer, "later").await;
    assert_eq!(log.events("run_abandoned", &["WARN", &record("later").key_hash()]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_logged_once_for_each_operation_and_cause() {
    let ((log, _guard), (store, layer)) = (Log::start(), faulty());
    for fault in [Fault::BeforeEffect, Fault::HangBefore] {
        store.fail_all(Operation::Claim, fault);
        join_all(keys(50).iter().map(async |key| charge(&layer, key, &Charges::free()).await)).await;
    }
    store.fail_all(Operation::Purge, Fault::BeforeEffect);
    let purge = Purge::new(store);
    for _ in 0..50 {
        purge.run().await.unwrap_err();
    }
    assert_eq!(log.events("store_call_failed", &["WARN"]).len(), 3);
    assert_eq!(log.events("store_call_failed", &["WARN", "\"claim\"", "\"timeout\"", " cause="]).len(), 1);

    sleep(MINUTE).await;
    for call in ["claim: unavailable", "claim: timeout", "purge: unavailable"] {
        assert_eq!(log.events(LEFT_OUT, &["WARN", call, "count=49"]).len(), 1, "{:?}", log.lines(&["WARN"]));
    }
}

#[tokio::test(start_paused = true)]
async fn no_layer_hides_the_warning_of_another_and_each_counts_at_its_end() {
    let (log, _guard) = Log::start();
    let layers = [(); 2].map(|()| IdempotencyLayer::new(MemoryStore::new()));
    for (layer, key) in layers.iter().flat_map(|layer| [(layer, "a"), (layer, "b"), (layer, "c")]) {
        interrupt(&layer.clone(), key).await;
    }
    assert_eq!(log.events("run_abandoned", &["WARN"]).len(), 2);
    drop(layers);
    eventually(|| log.events(LEFT_OUT, &["WARN", "count=2"]).len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn each_key_that_needs_a_check_is_named_within_a_second() {
    let ((log, _guard), once) = (Log::start(), Once::new(MemoryStore::new()).recommended());
    let mut hashes = Vec::new();
    for key in keys(250) {
        let work = async |attempt: Attempt| {
            if attempt.is_rerun() {
                return Ok(());
            }
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
            Err(())
        };
        once.key("", &key).run(work).await.unwrap_err();
        let _ = once.key("", &key).run(work).await.unwrap();
        hashes.push(record(&key).key_hash());
    }
    sleep(Duration::from_millis(1100)).await;
    let lines = log.lines(&["WARN", "\"step_left_out\""]);
    assert_eq!(lines.len(), 4, "the first key, and a line for each hundred");
    assert!(hashes.iter().all(|hash| lines.concat().contains(hash)));
}
