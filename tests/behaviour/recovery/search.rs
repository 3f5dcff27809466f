//! The recovery scan continues after failures. Client retries do not delay a recovery, and no warning precedes it.

use std::sync::atomic::Ordering::SeqCst;

use support::log::Log;
use tower::Layer;
use tower_idempotency::StepError;

use super::{app::*, paged::Paged};

/// Returns a store with half-done records from ten minutes ago, whose keys are the numbers up to `records`.
async fn after_a_crash(records: usize) -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::new());
    let (layer, _) = refunding(layer(store.clone()).without_search(), "payments");
    for key in 0..records {
        pay(&layer, &key.to_string()).await;
    }
    sleep(10 * MINUTE).await;
    store
}

/// Returns a `Once` whose function fails if `succeeds` is not set, and the count of its calls.
fn recovering(store: impl Store, succeeds: bool) -> (Once, Runs) {
    let calls = Runs::default();
    let own = calls.clone();
    let once = Once::new(store).recover("payments", async move |_| {
        own.count();
        if succeeds { Ok(()) } else { Err("the gateway is down".into()) }
    });
    (once, calls)
}

async fn time_out_at_the_gateway(once: &Once) {
    let work = async |attempt: Attempt| attempt.step("charge", async |_| Err::<(), _>("timeout")).await;
    let error = once.key("shop", "k").run(work).await.unwrap_err();
    assert!(matches!(error, tower_idempotency::OnceError::Failed(StepError::Failed("timeout"))), "{error:?}");
}

fn warnings(log: &Log) -> usize {
    log.events("steps_overdue", &["WARN", "list --half-done"]).len()
}

#[tokio::test(start_paused = true)]
async fn the_retries_of_a_client_do_not_delay_the_first_recovery() {
    let (once, calls) = recovering(MemoryStore::new(), false);
    for _ in 0..5 {
        time_out_at_the_gateway(&once).await;
        sleep(Duration::from_secs(2)).await;
    }
    for (minutes, expected) in [(4, 0), (2, 1), (8, 1), (3, 2)] {
        sleep(minutes * MINUTE).await;
        assert_eq!(calls.total(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn no_warning_comes_before_the_function_has_had_its_turn() {
    for succeeds in [true, false] {
        let (log, _guard) = Log::start();
        let (once, calls) = recovering(MemoryStore::new(), succeeds);
        for _ in 0..3 {
            time_out_at_the_gateway(&once).await;
            sleep(4 * MINUTE).await;
        }
        assert_eq!((calls.total(), warnings(&log)), (0, 0));
        sleep(4 * MINUTE).await;
        assert_eq!((calls.total(), warnings(&log)), (1, usize::from(!succeeds)));
    }
}

#[tokio::test(start_paused = true)]
async fn another_layer_on_the_store_leaves_the_function_its_turn_too() {
    let (log, _guard) = Log::start();
    let store = Arc::new(MemoryStore::new());
    let _other = layer(store.clone()).recommended().layer(());
    sleep(Duration::from_secs(1)).await;
    let (once, calls) = recovering(store, true);
    // The other search comes to the record first.
    let _ = once.status::<()>(&id("k")).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    time_out_at_the_gateway(&once).await;
    sleep(20 * MINUTE).await;
    assert_eq!((calls.total(), warnings(&log)), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_leaves_the_function_a_turn_is_reported_after_an_hour() {
    let (log, _guard) = Log::start();
    let (once, calls) = recovering(MemoryStore::new(), true);
    for expected in [0, 1] {
        for _ in 0..12 {
            time_out_at_the_gateway(&once).await;
            sleep(4 * MINUTE).await;
        }
        assert_eq!((calls.total(), warnings(&log)), (0, expected));
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_continues_at_the_page_that_failed() {
    let mut store = Paged::new(after_a_crash(20).await, 1);
    store.fails = |call| call % 4 == 3;
    let store = Arc::new(store);
    let (log, _guard) = Log::start();
    let _service = layer(store).recommended().layer(());
    sleep(10 * MINUTE).await;
    assert_eq!(log.events("steps_overdue", &["WARN", "list --half-done", "records=20 "]).len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn records_that_cannot_be_read_hide_no_others() {
    let mut store = Paged::new(after_a_crash(20).await, 1000);
    store.is_unavailable = |key| key.len() == 1;
    let (layer, refunds) = refunding(layer(store), "payments");
    let _service = layer.layer(());
    sleep(10 * MINUTE).await;
    assert_eq!(refunds.total(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_finding_is_reported_before_the_search_has_ended() {
    let mut store = Paged::new(after_a_crash(100).await, 1);
    store.delay = Duration::from_secs(1);
    let (store, (log, _guard)) = (Arc::new(store), Log::start());
    let _service = layer(store.clone()).recommended().layer(());
    sleep(MINUTE).await;
    assert!(store.pages.load(SeqCst) < 20 && warnings(&log) > 0);
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_found_early_is_recovered_when_it_is_due_however_long_the_search_takes() {
    let memory = Arc::new(MemoryStore::new());
    let (serving, _) = refunding(layer(memory.clone()).without_search(), "payments");
    for key in 0..200 {
        pay(&serving, &key.to_string()).await;
    }
    let mut store = Paged::new(memory, 1);
    store.delay = Duration::from_secs(1);
    let store = Arc::new(store);
    let (layer, _) = refunding(layer(store.clone()), "payments");
    let _service = layer.layer(());
    sleep(MINUTE).await;
    let early = store.listed.lock().unwrap().pop().unwrap();
    sleep(5 * MINUTE).await;
    assert!(is_completed(&layer, &early).await);
}
