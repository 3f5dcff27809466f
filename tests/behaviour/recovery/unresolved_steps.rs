//! A recovery never charges twice, and never completes or loses a record that has an unresolved charge step.

use std::future::pending;

use bytes::Bytes;
use support::log::Log;
use tower::BoxError;
use tower_idempotency::{
    OnceError, StepError,
    store::{Claim, Filter, Inspect, Lease, Token},
};

use super::{app::*, paged::Paged};

fn respond(status: u16) -> Result<Response<Bytes>, BoxError> {
    Ok(Response::builder().status(status).body(Bytes::new())?)
}

/// Leaves the key `k` with a finished step `order`, and a step `charge` that has ended in this way.
async fn interrupt(once: &Once, reply: Result<(), ()>) {
    let work = async move |attempt: Attempt| {
        attempt.step("order", async |_| Ok(1999)).await?;
        attempt.step("charge", async |_| reply).await?;
        Err::<u32, _>(StepError::Failed(()))
    };
    once.key("shop", "k").run(work).await.unwrap_err();
}

async fn is_half_done(once: &Once) -> bool {
    matches!(once.status::<u32>(&id("k")).await.unwrap(), KeyStatus::Interrupted)
}

/// Returns a `Once` whose recovery reads the order and charges under these names, and the calls of its gateway.
fn recovering(store: impl Store, [order, charge]: [&'static str; 2], reply: Result<(), &'static str>) -> (Once, Runs) {
    let calls = Runs::default();
    let gateway = calls.clone();
    let once = Once::new(store).recover("payments", async move |attempt| {
        let Some(cents) = attempt.step_result::<u32>(order).await? else { return Ok(0) };
        attempt.step(charge, async |_| (gateway.count(), reply).1).await?;
        Ok(cents)
    });
    (once, calls)
}

#[tokio::test(start_paused = true)]
async fn a_renamed_step_is_neither_charged_again_nor_closed_as_nothing() {
    for reply in [Ok(()), Err(())] {
        for names in [["order", "charge"], ["order", "capture"], ["input", "charge"]] {
            let (once, calls) = recovering(MemoryStore::new(), names, Ok(()));
            interrupt(&once, reply).await;
            sleep(HOUR).await;
            let is_renamed = names != ["order", "charge"];
            let expected = (is_renamed, usize::from(!is_renamed && reply.is_err()));
            assert_eq!((is_half_done(&once).await, calls.total()), expected, "{names:?}, {reply:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_closes_a_record_only_after_a_look_at_its_steps() {
    for looks in [false, true] {
        let (log, _guard) = Log::start();
        let layer = layer(MemoryStore::new()).recover("payments", async move |attempt| {
            if looks {
                attempt.steps().await?;
            }
            respond(410)
        });
        pay(&layer, "k").await;
        sleep(6 * MINUTE).await;
        assert_eq!(is_completed(&layer, "k").await, looks);
        assert_eq!(log.events("step_not_replayed", &["WARN", "step=\"charge\""]).len(), usize::from(!looks));
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_may_leave_out_the_steps_before_one_that_it_has_looked_at() {
    let once = Once::new(MemoryStore::new()).recover("payments", async |attempt| {
        attempt.step("charge", async |_| Ok::<_, String>(())).await?;
        Ok(attempt.step("refund", async |_| Ok::<_, String>(0)).await?)
    });
    interrupt(&once, Err(())).await;
    sleep(6 * MINUTE).await;
    assert_eq!(once.status(&id("k")).await.unwrap(), KeyStatus::Completed(0));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_step_is_repeated_only_while_its_gateway_remembers_the_key() {
    for limit in [None, Some(5 * HOUR), Some(3 * DAY)] {
        let ((log, _guard), (once, calls)) =
            (Log::start(), recovering(MemoryStore::new(), ["order", "charge"], Err("?")));
        let once = limit.into_iter().fold(once, Once::repeat_steps_for);
        interrupt(&once, Err(())).await;
        fast_forward(limit.unwrap_or(23 * HOUR) - 2 * HOUR).await;
        let early = calls.total();
        assert!(log.lines(&["ERROR"]).is_empty());
        sleep(2 * HOUR).await;
        let all = calls.total();
        fast_forward(10 * DAY).await;
        assert!(early < all && calls.total() == all && is_half_done(&once).await);
        assert!(!log.events("step_too_old", &["ERROR", "step=\"charge\""]).is_empty());
        let retry = once.key("shop", "k").run(async |attempt| attempt.step("charge", async |_| Ok::<_, ()>(())).await);
        assert!(matches!(retry.await, Err(OnceError::Failed(StepError::Changed(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_step_counts_from_its_own_start() {
    let store = Arc::new(MemoryStore::new());
    let instance = || {
        Once::new(store.clone()).recover("payments", async |attempt| {
            attempt.step_result::<()>("charge").await?;
            Ok(attempt.step("refund", async |_| if attempt.number() == 2 { Err("lost") } else { Ok(0) }).await?)
        })
    };
    interrupt(&instance(), Ok(())).await;
    advance(3 * DAY).await;
    let once = instance();
    sleep(HOUR).await;
    assert_eq!(once.status(&id("k")).await.unwrap(), KeyStatus::Completed(0));
}

#[tokio::test(start_paused = true)]
async fn recoveries_that_always_hang_keep_no_other_from_its_turn() {
    let layer = layer(MemoryStore::new()).recover("payments", async |attempt| {
        if attempt.key().as_str() != "later" {
            pending::<()>().await;
        }
        respond(201)
    });
    for key in 0..100 {
        pay(&layer, &key.to_string()).await;
    }
    sleep(5 * HOUR).await;
    pay(&layer, "later").await;
    sleep(40 * MINUTE).await;
    assert!(is_completed(&layer, "later").await);
}

#[tokio::test(start_paused = true)]
async fn a_half_done_record_outlasts_a_long_outage_and_a_new_name() {
    let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
    pay(&refunding(layer(store.clone()), "payments").0, "k").await;
    advance(100 * DAY).await;
    let (renamed, refunds) = refunding(layer(store.clone()), "orders");
    fast_forward(10 * DAY).await;
    assert!(log.events("steps_overdue", &["WARN", "list --half-done"]).len() > 200);
    assert_eq!((refunds.total(), pay(&renamed, "k").await.0), (0, 201));
}

#[tokio::test(start_paused = true)]
async fn a_half_done_record_that_was_kept_for_seven_days_is_kept_for_good() {
    for can_keep in [true, false] {
        let store = Arc::new(MemoryStore::new());
        pay(&rerunning(store.clone()).retention(7 * DAY), "k").await;
        let mut store = Paged::new(store, 1000);
        store.can_keep = can_keep;
        let searching = layer(store).recommended();
        let _service = tower::Layer::layer(&searching, ());
        fast_forward(9 * DAY).await;
        assert!(matches!(searching.status(&id("k")).await.unwrap(), KeyStatus::Interrupted), "{can_keep}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_before_the_first_step_leaves_a_record_for_seven_days_unless_it_has_to_be_settled() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(store.clone()).recommended();
    let crashing = Once::new(store.clone()).recommended().without_search().without_purge();
    // The end of its runtime is the crash.
    let crash = move || {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            let work = crashing.key("shop", "k").run(|_| pending::<Result<(), ()>>());
            tokio::time::timeout(Duration::from_millis(1), work).await.unwrap_err();
        });
    };
    std::thread::spawn(crash).join().unwrap();
    let fingerprint = store.lookup(&id("k")).await.unwrap().unwrap().fingerprint;
    let claim = Claim::new(Token::random(), fingerprint, Lease { term: MINUTE, unsettled: Duration::MAX });
    let _ = store.claim(&id("to be settled"), &claim).await.unwrap();
    for (days, records) in [(6, 2), (2, 1)] {
        fast_forward(days * DAY).await;
        assert_eq!(store.list(&Filter::new(), None, 10).await.unwrap().records.len(), records);
    }
    assert!(!is_half_done(&once).await);
}
