//! The store loses the record of a live run, as in a failover, and a reclaim fails or comes too late.

use std::sync::atomic::Ordering;

use support::{log::Log, prelude::*};

const LEASE: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

async fn forget(store: &MemoryStore) {
    let token = store.lookup(&record("k")).await.unwrap().unwrap().token;
    assert_eq!(store.release(&record("k"), token).await.unwrap(), Fenced::Applied);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_has_failed_to_return_the_record_to_a_live_run_tries_again_after_its_wait() {
    let charges = Charges::held();
    let (store, layer) = faulty();
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    forget(store.inner()).await;
    // The retry's own claim succeeds, and the claim for the live run fails.
    store.fail_next(Operation::Claim, Fault::DelayBefore(Duration::ZERO));
    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(charge(&layer.wait(SECOND), "k", &charges).await.problem(), "in-flight");

    let other = IdempotencyLayer::new(store);
    assert_eq!(charge(&other, "k", &Charges::free()).await.problem(), "in-flight");
    assert_eq!(first.end().await.body, "charge 1");
}

#[tokio::test(start_paused = true)]
async fn a_run_that_did_nothing_neither_reclaims_its_record_nor_reports_an_overlap() {
    let (log, _guard) = Log::start();
    let charges = Charges::held();
    let (store, layer) = faulty();
    let run = charges.begin(charge(&layer.outcome(|_| Outcome::NothingDone), "k", &charges)).await;
    forget(store.inner()).await;

    run.end().await;
    assert_eq!((store.calls(Operation::Claim), store.inner().len()), (1, 0));
    assert!(log.events("lease_lost", &[]).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_reclaim_that_succeeds_after_its_run_has_ended_does_not_block_the_key() {
    let charges = Charges::held();
    let store = Watched::new();
    let layer = IdempotencyLayer::new(Arc::clone(&store)).lease(LEASE);
    let run = charges.begin(charge(&layer.clone().outcome(|_| Outcome::NothingDone), "k", &charges)).await;
    forget(&store.inner).await;
    let reclaim = store.hold_next(Operation::Claim, Gate::BeforeEffect);
    store.reach(Operation::Claim, 2).await;
    run.end().await;
    for gate in [Gate::AfterEffect, Gate::Open] {
        reclaim.send_replace(gate);
        sleep(4 * SECOND).await;
    }

    assert_eq!(charge(&layer, "k", &Charges::free()).await.status, StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_response_is_stored_although_its_reclaim_fails_once_or_is_sent_twice() {
    for fails in [false, true] {
        let charges = Charges::held();
        let store = Watched::new();
        let layer = IdempotencyLayer::new(Arc::clone(&store));
        let run = charges.begin(charge(&layer, "k", &charges)).await;
        forget(&store.inner).await;
        store.panic_next(Operation::Claim, Gate::PanicBefore, usize::from(fails));
        store.claims_twice.store(!fails, Ordering::SeqCst);

        assert_eq!(run.end().await.body, "charge 1");
        assert_eq!(layer.drain(Duration::ZERO).await, usize::from(fails));
        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert!(charge(&layer, "k", &Charges::free()).await.is_replay());
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_is_stored_although_interrupted_retries_win_both_tries_of_its_reclaim() {
    let charges = Charges::held();
    let store = Watched::new();
    let layer = IdempotencyLayer::new(Arc::clone(&store));
    let interrupt_a_retry = async || {
        take_over(&*store.inner, "k").await;
        end_lease(&*store.inner, "k").await;
    };
    let run = charges.begin(charge(&layer, "k", &charges)).await;
    interrupt_a_retry().await;
    let first_try = store.hold_next(Operation::Claim, Gate::AfterEffect);
    tokio::join!(run.end(), async {
        store.reach(Operation::Claim, 2).await;
        interrupt_a_retry().await;
        drop(first_try);
    });

    assert_eq!(layer.drain(PATIENCE).await, 0);
    // The run's own claim, and two reclaims of two tries each.
    assert_eq!(store.calls(Operation::Claim), 5);
    assert!(charge(&layer, "k", &Charges::free()).await.is_replay());
}
