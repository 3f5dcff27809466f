//! The store loses the record of a live run, as in a failover, and a reclaim fails or comes too late.

use support::prelude::*;

const LEASE: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

async fn forget(store: &Faulty<MemoryStore>) {
    let token = store.inner().lookup(&record("k")).await.unwrap().unwrap().token;
    assert_eq!(store.inner().release(&record("k"), token).await.unwrap(), Fenced::Applied);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_has_failed_to_return_the_record_to_a_live_run_tries_again_after_its_wait() {
    let charges = Charges::held();
    let (store, layer) = faulty();
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    forget(&store).await;
    // The retry's own claim succeeds, and the claim for the live run fails.
    store.fail_next(Operation::Claim, Fault::DelayBefore(Duration::ZERO));
    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(charge(&layer.wait(SECOND), "k", &charges).await.problem(), "in-flight");

    let other = IdempotencyLayer::new(store);
    assert_eq!(charge(&other, "k", &Charges::free()).await.problem(), "in-flight");
    assert_eq!(first.end().await.body, "charge 1");
}

#[tokio::test(start_paused = true)]
async fn a_run_that_did_nothing_does_not_reclaim_its_record_only_to_release_it() {
    let charges = Charges::held();
    let (store, layer) = faulty();
    let run = charges.begin(charge(&layer.outcome(|_| Outcome::NothingDone), "k", &charges)).await;
    forget(&store).await;

    run.end().await;
    assert_eq!((store.calls(Operation::Claim), store.inner().len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_reclaim_that_succeeds_after_its_run_has_ended_does_not_block_the_key() {
    let charges = Charges::held();
    let (store, layer) = faulty();
    let layer = layer.lease(LEASE);
    let run = charges.begin(charge(&layer.clone().outcome(|_| Outcome::NothingDone), "k", &charges)).await;
    forget(&store).await;
    store.fail_next(Operation::Claim, Fault::DelayBefore(2 * SECOND));
    eventually(|| store.calls(Operation::Claim) == 2).await;
    run.end().await;

    sleep(3 * SECOND).await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.status, StatusCode::CREATED);
}
