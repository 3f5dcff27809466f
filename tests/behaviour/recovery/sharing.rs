//! Several layers of a process share a store, and several functions share a layer's concurrent recoveries.

use std::future::pending;

use futures_util::FutureExt;
use support::log::Log;
use tower_idempotency::{
    listing,
    store::{Filter, Inspect},
};

use super::app::*;

/// Leaves a key whose step has failed, for the function of this decision.
async fn fail(once: &Once, decision: &'static str, key: impl ToString) {
    let work = async move |attempt: Attempt| {
        attempt.decide(decision, async || Ok(())).await?;
        attempt.step("charge", async |_| Err::<(), _>("502")).await
    };
    once.key("shop", key.to_string()).run(work).await.unwrap_err();
}

/// Adds a function whose calls never return, and returns their count.
fn hanging(once: Once, decision: &str) -> (Once, Runs) {
    let calls = Runs::default();
    let own = calls.clone();
    let once = once.recover_from(decision, async move |attempt, ()| {
        own.count();
        attempt.step("charge", |_| pending::<Result<(), &str>>()).await
    });
    (once, calls)
}

/// Adds a function whose calls return at once, and returns their count.
fn prompt(once: Once, decision: &str, result: Result<(), &'static str>) -> (Once, Runs) {
    let calls = Runs::default();
    let own = calls.clone();
    let once = once.recover_from(decision, async move |attempt, ()| {
        own.count();
        attempt.step("charge", async |_| result).await
    });
    (once, calls)
}

fn resumable(store: &Arc<MemoryStore>) -> Once {
    Once::new(store.clone()).resumable()
}

/// Starts the scan of a plain layer, which has a store object of its own.
async fn plain(store: &Arc<MemoryStore>) -> impl Sized {
    let layer = layer(Arc::new(store.clone())).recommended();
    assert_eq!(browse(&layer, "comment").await, 200);
    layer
}

async fn stuck(store: &MemoryStore) -> Vec<&'static str> {
    let records = store.list(&Filter::new().abandoned(), None, 1000).await.unwrap().records;
    records.iter().filter_map(listing::stuck).collect()
}

#[tokio::test(start_paused = true)]
async fn a_plain_layer_does_not_call_the_backlog_of_another_layer_stuck() {
    let (log, _guard) = Log::start();
    let store = Arc::default();
    let _comments = plain(&store).await;
    let (payments, calls) = hanging(resumable(&store), "backlog");
    for key in 0..52 {
        fail(&payments, "backlog", key).await;
    }
    sleep(80 * MINUTE).await;
    assert!(calls.total() < 52, "some keys have waited all this time");
    assert_eq!((stuck(&store).await.len(), log.events("key_stuck", &[]).len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_plain_layer_is_silent_about_a_key_whose_own_layer_waits_longer() {
    let (log, _guard) = Log::start();
    let store = Arc::default();
    let _comments = plain(&store).await;
    let (payments, calls) = prompt(resumable(&store).recover_after(2 * HOUR), "patient", Ok(()));
    fail(&payments, "patient", "k").await;
    sleep(110 * MINUTE).await;
    assert_eq!((stuck(&store).await.len(), calls.total()), (0, 0));
    assert!(!log.text().contains("key_stuck") && !log.text().contains("steps_overdue"), "{}", log.text());
    sleep(15 * MINUTE).await;
    assert_eq!(calls.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn after_a_long_downtime_a_plain_layer_waits_for_the_scan_that_starts_later() {
    let (log, _guard) = Log::start();
    let store = Arc::default();
    fail(&hanging(resumable(&store), "restarted").0, "restarted", "k").await;
    sleep(3 * HOUR).await;
    let (_payments, calls) = prompt(resumable(&store), "restarted", Ok(()));
    let _comments = plain(&store).await;
    sleep(3 * MINUTE).await;
    assert_eq!((calls.total(), log.events("key_stuck", &[]).len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_key_is_stuck_if_its_function_is_gone_or_serves_only_another_store() {
    for has_other_store in [false, true] {
        let store = Arc::default();
        let _comments = plain(&store).await;
        let _elsewhere = has_other_store.then(|| hanging(resumable(&Arc::default()), "orphan"));
        let (payments, _) = hanging(resumable(&store), "orphan");
        fail(&payments, "orphan", "k").await;
        sleep(3 * MINUTE).await;
        drop(payments);
        sleep(64 * MINUTE).await;
        assert_eq!(stuck(&store).await, ["no-recovery"], "{has_other_store}");
    }
}

#[tokio::test(start_paused = true)]
async fn functions_that_hang_do_not_delay_the_recovery_of_another() {
    let (once, orders) = hanging(resumable(&Arc::default()).run_timeout(DAY), "order");
    let (once, refunds) = hanging(once, "refund");
    let (once, parcels) = prompt(once, "parcel", Ok(()));
    for decision in ["order", "refund"] {
        for key in 0..20 {
            fail(&once, decision, format!("{decision}-{key}")).await;
        }
        sleep(10 * MINUTE).await;
    }
    assert_eq!((orders.total(), refunds.total()), (14, 1));
    for key in 0..5 {
        fail(&once, "parcel", key).await;
    }
    sleep(7 * MINUTE).await;
    assert_eq!((orders.total(), refunds.total(), parcels.total()), (14, 1, 5));
}

#[tokio::test(start_paused = true)]
async fn two_backlogs_end_up_with_equal_shares() {
    let (once, orders) = hanging(resumable(&Arc::default()), "order");
    let (once, refunds) = hanging(once, "refund");
    for decision in ["order", "refund"] {
        for key in 0..30 {
            fail(&once, decision, format!("{decision}-{key}")).await;
        }
        sleep(10 * MINUTE).await;
    }
    assert_eq!((orders.total(), refunds.total()), (15, 1));
    // The first 15 recoveries time out, and seven of their permits go to the other function.
    sleep(20 * MINUTE).await;
    assert_eq!((orders.total(), refunds.total()), (15 + 8, 1 + 7));
}

#[tokio::test(start_paused = true)]
async fn idle_functions_keep_at_most_four_recoveries_from_a_backlog() {
    let (once, orders) = hanging(resumable(&Arc::default()), "order");
    let once = (0..20).fold(once, |once, number| hanging(once, &format!("idle-{number}")).0);
    for key in 0..20 {
        fail(&once, "order", key).await;
    }
    sleep(10 * MINUTE).await;
    assert_eq!(orders.total(), 12);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_fails_quickly_takes_turns_with_another_function() {
    let (once, orders) = prompt(resumable(&Arc::default()), "order", Err("502"));
    let (once, parcels) = prompt(once, "parcel", Ok(()));
    for key in 0..300 {
        fail(&once, "order", key).await;
    }
    fail(&once, "parcel", "parcel").await;
    while parcels.total() == 0 {
        sleep(Duration::from_secs(1)).await;
    }
    assert!(orders.total() < 150, "the parcel has waited for {} orders", orders.total());
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_fails_at_once_leaves_half_of_the_recoveries_to_a_healthy_function() {
    const PARCELS: usize = 80;
    const CALL: Duration = Duration::from_secs(2);
    let (once, orders) = prompt(resumable(&Arc::default()).recover_after(MINUTE / 3), "order", Err("refused"));
    let parcels = Runs::default();
    let own = parcels.clone();
    let once = once.recover_from("parcel", async move |attempt, ()| {
        own.count();
        attempt.step("charge", |_| sleep(CALL).map(Ok::<_, &str>)).await
    });
    // The gauges are shared by all tests of this process, and their test needs the highest count.
    for key in 0..600 {
        fail(&once, "order", key).await;
    }
    for key in 0..PARCELS {
        fail(&once, "parcel", format!("parcel-{key}")).await;
    }
    while parcels.total() == 0 {
        sleep(CALL / 2).await;
    }
    let orders_before = orders.total();
    sleep(CALL * (PARCELS as u32 / 8 + 2)).await;
    assert_eq!(parcels.total(), PARCELS);
    assert!(orders.total() > orders_before + PARCELS, "the failing function keeps its turns");
}

/// To a plain layer, a function in another process looks like one that has not started yet.
#[tokio::test(start_paused = true)]
async fn without_search_avoids_the_false_alarm_about_another_process_whose_recovery_runs_in_any_case() {
    for (scans, marks) in [(true, &["no-recovery"][..]), (false, &[])] {
        let store = Arc::<MemoryStore>::default();
        let comments = layer(Arc::new(store.clone())).recommended();
        let comments = if scans { comments } else { comments.without_search() };
        assert_eq!(browse(&comments, "comment").await, 200);
        fail(&hanging(resumable(&store), "remote").0, "remote", "k").await;
        sleep(3 * HOUR).await;
        assert_eq!(stuck(&store).await, marks);
        let (_payments, calls) = prompt(resumable(&store), "remote", Ok(()));
        sleep(2 * HOUR).await;
        assert_eq!((calls.total(), stuck(&store).await.len()), (1, 0), "{scans}");
    }
}
