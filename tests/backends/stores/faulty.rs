//! The fault-injecting wrapper of the testing kit.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use support::calls::{self, DAY, LONG, answer, claim};
use tokio::time::{Instant, timeout};
use tower_idempotency::{
    MemoryStore, Store,
    store::{Claimed, Filter, Inspect, RecordId, Token},
    testing::{Fault, Faulty, Operation},
};

#[cfg(feature = "sql")]
mod transactions;

const OPERATIONS: [Operation; 6] =
    [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup, Operation::Purge];

mod without_faults {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn it_keeps_the_contract() {
        support::calls::run_the_kit(&Faulty::new(MemoryStore::new())).await;
    }

    tower_idempotency::inspect_tests!(Faulty::new(MemoryStore::new()));
}

fn faulty() -> Faulty<MemoryStore> {
    Faulty::new(MemoryStore::new())
}

fn id() -> RecordId {
    calls::id("k")
}

/// Calls the operation, and tells whether it failed as a store that is unavailable.
async fn fails(store: &dyn Store, operation: Operation) -> bool {
    let (id, token) = (id(), Token::random());
    let outcome = match operation {
        Operation::Claim => store.claim(&id, &claim()).await.map(drop),
        Operation::Renew => store.renew(&id, token, LONG, None).await.map(drop),
        Operation::Complete => store.complete(&id, token, &answer("done"), DAY).await.map(drop),
        Operation::Release => store.release(&id, token).await.map(drop),
        Operation::Lookup => store.lookup(&id).await.map(drop),
        Operation::Purge => store.purge(1).await.map(drop),
    };
    outcome.is_err_and(|error| error.is_unavailable())
}

#[tokio::test]
async fn every_operation_fails_until_it_is_healed_and_no_other_does() {
    for chosen in OPERATIONS {
        let store = faulty();
        for fault in [Fault::BeforeEffect, Fault::AfterEffect] {
            store.fail_all(chosen, fault);
            for operation in OPERATIONS.into_iter().chain([chosen]) {
                assert_eq!(
                    fails(&store, operation).await,
                    operation == chosen,
                    "{operation:?} with {chosen:?} failing"
                );
            }
        }
        store.heal();
        assert!(!fails(&store, chosen).await);
    }
}

#[tokio::test]
async fn a_fault_before_the_effect_leaves_nothing_behind_and_one_after_it_loses_only_the_response() {
    for (fault, is_done) in [(Fault::BeforeEffect, false), (Fault::AfterEffect, true)] {
        let store = faulty();
        store.fail_next(Operation::Claim, fault);
        assert!(fails(&store, Operation::Claim).await);
        assert_eq!(store.lookup(&id()).await.unwrap().is_some(), is_done);
    }
}

#[tokio::test]
async fn single_faults_come_in_their_order_and_before_the_standing_one() {
    let store = faulty();
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    store.fail_next(Operation::Claim, Fault::DelayBefore(Duration::ZERO));
    store.fail_next(Operation::Claim, Fault::AfterEffect);
    assert!(!fails(&store, Operation::Claim).await);
    assert!(fails(&store, Operation::Claim).await);
    assert!(fails(&store, Operation::Claim).await);
}

#[tokio::test]
async fn calls_are_counted_per_operation_failed_ones_too() {
    let store = faulty();
    store.fail_next(Operation::Lookup, Fault::BeforeEffect);
    for _ in 0..3 {
        fails(&store, Operation::Lookup).await;
    }
    assert_eq!(OPERATIONS.map(|operation| store.calls(operation)), [0, 0, 0, 0, 3, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_delay_is_before_or_after_the_effect() {
    for (fault, done_early) in
        [(Fault::DelayBefore(Duration::from_secs(5)), false), (Fault::DelayAfter(Duration::from_secs(5)), true)]
    {
        let (store, claim, id) = (faulty(), claim(), id());
        store.fail_next(Operation::Claim, fault);
        let start = Instant::now();
        let mut call = std::pin::pin!(store.claim(&id, &claim));
        poll_fn(|cx| {
            assert!(call.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        assert_eq!(store.inner().lookup(&id).await.unwrap().is_some(), done_early);
        assert!(matches!(call.await.unwrap(), Claimed::Acquired { attempt: 1 }));
        assert!(start.elapsed() >= Duration::from_secs(5));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_call_never_ends_even_when_healed() {
    for (fault, done) in [(Fault::HangBefore, false), (Fault::HangAfter, true)] {
        let store = Arc::new(faulty());
        store.fail_next(Operation::Claim, fault);
        let caller = Arc::clone(&store);
        let call = tokio::spawn(async move { caller.claim(&id(), &claim()).await });
        while store.calls(Operation::Claim) == 0 {
            tokio::task::yield_now().await;
        }
        store.heal();
        assert!(timeout(LONG.term, call).await.is_err());
        assert_eq!(store.lookup(&id()).await.unwrap().is_some(), done);
    }
}

#[tokio::test]
async fn a_list_fails_like_a_lookup() {
    let (store, all) = (faulty(), Filter::default());
    calls::claimed(&store, "k").await;
    store.fail_next(Operation::Lookup, Fault::BeforeEffect);
    assert!(store.list(&all, None, 10).await.unwrap_err().is_unavailable());
    assert_eq!(store.list(&all, None, 10).await.unwrap().records.len(), 1);
}
