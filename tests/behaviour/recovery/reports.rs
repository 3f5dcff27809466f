//! Partially completed records are kept and reported, even without a recovery function.

use support::{log::Log, map_store::MapStore};
use tower_idempotency::store::{Filter, Inspect};

use super::app::*;

#[tokio::test(start_paused = true)]
async fn the_recommended_layer_keeps_half_done_records_for_seven_days_also_without_a_key() {
    let store = Arc::new(MemoryStore::new());
    let layer = layer(store.clone()).recommended().guard_keyless().retention(60 * MINUTE);
    for key in ["k", "", "idle"] {
        pay(&layer, key).await;
    }
    advance(7 * DAY - MINUTE).await;
    let kept = store.list(&Filter::new(), None, 1000).await.unwrap().records;
    assert!(kept.len() == 2 && kept.iter().all(|record| record.key.as_str() != "idle"), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn a_half_done_request_without_a_key_waits_for_an_operator_as_one_with_a_key_does() {
    let store = Arc::new(MemoryStore::new());
    pay(&layer(store.clone()).guard_keyless().on_abandoned(OnAbandoned::Refuse), "").await;
    sleep(365 * DAY).await;
    assert_eq!(store.list(&Filter::new().abandoned(), None, 1000).await.unwrap().records.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_warning_follows_when_no_retry_comes_and_is_repeated_each_hour() {
    let (log, _guard) = Log::start();
    let warnings = || log.events("steps_overdue", &["WARN", "list --half-done", "records=1 "]).len();
    let layer = layer(MemoryStore::new()).recommended();
    for key in ["secret-key", "retried", "retried", "idle"] {
        pay(&layer, key).await;
    }
    for (minutes, expected) in [(4, 0), (3, 1), (50, 1), (10, 2)] {
        sleep(minutes * MINUTE).await;
        assert_eq!(warnings(), expected, "{}", log.text());
    }
    assert_eq!(pay(&layer, "secret-key").await.0, 201);
    sleep(180 * MINUTE).await;
    assert!(warnings() == 2 && !log.text().contains("secret-key"));
}

#[tokio::test(start_paused = true)]
async fn the_search_ends_with_its_layer() {
    let store = Arc::new(MemoryStore::new());
    let (layer, refunds) = refunding(layer(store.clone()).recommended(), "payments");
    pay(&layer, "k").await;
    sleep(2 * MINUTE).await;
    drop(layer);
    fast_forward(DAY).await;
    assert_eq!((refunds.total(), Arc::strong_count(&store)), (0, 1));
}

#[test]
fn a_store_that_cannot_list_its_records_is_logged() {
    let (log, _guard) = Log::start();
    let _ = refunding(layer(MapStore::new(None)), "payments");
    assert_eq!(log.events("store_cannot_list", &["WARN", "as_inspect"]).len(), 1);
}
