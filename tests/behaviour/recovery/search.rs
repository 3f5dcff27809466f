//! The recovery scan continues after failures. Client retries do not delay a recovery, and no warning precedes it.

use std::sync::atomic::Ordering::SeqCst;

use support::log::Log;
use tower::Layer;
use tower_idempotency::{
    Settled, StepError,
    testing::{Faulty, Operation},
};

use super::{app::*, paged::Paged};

const SECOND: Duration = Duration::from_secs(1);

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
async fn the_first_pass_jumps_so_a_complete_pass_follows_at_once_even_if_the_jump_keeps_failing() {
    let fails_after_first_page: fn(usize) -> bool = |call| (1..=3).contains(&call);
    for (fails, time, passes) in [(fails_after_first_page, 3 * MINUTE, 1), (|_| false, Duration::ZERO, 2)] {
        let mut store = Paged::new(after_a_crash(3).await, 1);
        store.fails = fails;
        let store = Arc::new(store);
        let _service = layer(store.clone()).recommended().layer(());
        sleep(time + SECOND).await;
        let failures = (0..10).filter(|call| fails(*call)).count();
        let last_pages = store.pages.load(SeqCst) - store.full_pages.load(SeqCst) - failures;
        assert_eq!(last_pages, passes);
    }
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

#[tokio::test(start_paused = true)]
async fn a_backlog_is_recovered_without_pauses_while_its_recoveries_succeed() {
    let (layer, refunds) = refunding(layer(after_a_crash(100).await), "payments");
    let _service = layer.layer(());
    sleep(SECOND).await;
    assert_eq!(refunds.total(), 100);
}

#[tokio::test(start_paused = true)]
async fn during_an_outage_the_scan_tries_three_records_a_minute_and_reports_none_as_unreadable() {
    let mut store = Paged::new(after_a_crash(20).await, 1000);
    store.is_unavailable = |_| true;
    let store = Arc::new(Faulty::new(store));
    let (log, _guard) = Log::start();
    let _service = layer(store.clone()).recommended().layer(());
    sleep(5 * MINUTE - SECOND).await;
    assert_eq!((store.calls(Operation::Lookup), warnings(&log)), (15, 0));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_waits_for_a_free_slot_is_reported_only_after_a_minute() {
    let (log, _guard) = Log::start();
    let layer = layer(after_a_crash(17).await).recover("payments", async |_| std::future::pending().await);
    pay(&layer, "idle").await;
    sleep(MINUTE / 2).await;
    // This command makes the scan examine all records again.
    assert_eq!(layer.resume(&id("idle")).await.unwrap(), Settled::Done);
    sleep(SECOND).await;
    assert_eq!(warnings(&log), 0);
    sleep(MINUTE).await;
    assert_eq!(warnings(&log), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_recovery_is_repeated_when_its_backoff_ends_and_not_with_the_next_scan() {
    let calls = Runs::default();
    let own = calls.clone();
    let layer = layer(after_a_crash(1).await).recover("payments", async move |_| {
        own.count();
        sleep(20 * SECOND).await;
        Err("the gateway is down".into())
    });
    let _service = layer.layer(());
    sleep(10 * MINUTE + 19 * SECOND).await;
    assert_eq!(calls.total(), 1);
    sleep(2 * SECOND).await;
    assert_eq!(calls.total(), 2);
}

#[tokio::test(start_paused = true)]
async fn each_record_is_recovered_once_although_later_pages_fail_until_they_are_skipped() {
    let mut store = Paged::new(MemoryStore::new(), 2);
    store.fails = |call| call < 30 && call % 6 >= 3;
    let store = Arc::new(store);
    let (layer, refunds) = refunding(layer(store.clone()), "payments");
    for key in 0..20 {
        pay(&layer, &key.to_string()).await;
    }
    sleep(30 * MINUTE).await;
    for key in 0..20 {
        assert_eq!(pay(&layer, &key.to_string()).await.0, 410, "{key}");
    }
    assert_eq!(refunds.total(), 20);
    assert!(store.pages.load(SeqCst) > 30);
}
