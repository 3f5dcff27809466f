//! The fault-injecting wrapper of the testing kit.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use http::Extensions;
use support::{
    calls::{self, DAY, LONG, answer, claim},
    sockets::PATIENCE,
    sql::{Home, Orders, SqlPool, SqlStore},
    sqlite::Folder,
};
use tokio::time::{Instant, timeout};
use tower_idempotency::{
    MemoryStore, Once, Store,
    store::{Claimed, Committed, Filter, Inspect, RecordId, State, Token, TransactionalStore},
    testing::{Fault, Faulty, Ledger, Operation},
};

const OPERATIONS: [Operation; 6] =
    [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup, Operation::Purge];

mod without_faults {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn it_keeps_the_contract() {
        support::calls::run_the_kit(&Faulty::new(MemoryStore::new())).await;
    }

    tower_idempotency::inspect_tests!(Faulty::new(MemoryStore::new()));
    tower_idempotency::transaction_tests!(faulty_orders(Arc::new(Folder::new().into_pool().await)).await.1);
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

async fn faulty_orders(pool: Arc<dyn SqlPool>) -> (Arc<Faulty<Arc<dyn SqlStore>>>, Orders) {
    let store = Arc::new(Faulty::new(pool.store()));
    store.inner().migrate().await.unwrap();
    (store.clone(), Orders::beside(store, pool).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_faulty_commit_has_all_of_its_effect_or_none() {
    let moment = Duration::from_millis(1);
    for home in Home::each().await {
        let (store, orders) = faulty_orders(home.pool(3).await).await;
        for (fault, succeeds, commits) in [
            (Fault::BeforeEffect, Some(false), false),
            (Fault::AfterEffect, Some(false), true),
            (Fault::DelayBefore(moment), Some(true), true),
            (Fault::DelayAfter(moment), Some(true), true),
            (Fault::HangBefore, None, false),
            (Fault::HangAfter, None, true),
        ] {
            let (key, mut extensions) = (format!("{fault:?}"), Extensions::new());
            let (id, token) = (calls::id(&key), calls::claimed(&store, &key).await);
            let mut transaction = store.prepare(&id, token, &mut extensions);
            orders.write(&extensions, &key).await.unwrap();
            store.fail_next(Operation::Complete, fault);

            let response = answer("done");
            let mut commit = transaction.commit(&response, DAY);
            if let Some(succeeds) = succeeds {
                assert_eq!(commit.await.ok(), succeeds.then_some(Committed::Applied), "{key}");
                assert!(orders.write(&extensions, "late").await.is_err(), "{key} has left the transaction open");
            } else {
                let has_effect = calls::until("the effect", async || (orders.has(&key).await == commits).then_some(()));
                tokio::select! {
                    biased;
                    _ = &mut commit => panic!("{key} has returned"),
                    () = has_effect => drop(commit),
                }
            }
            drop(transaction);
            let is_completed = matches!(store.lookup(&id).await.unwrap().unwrap().state, State::Completed(_));
            assert_eq!((orders.has(&key).await, is_completed), (commits, commits), "{key}");
        }
        assert_eq!(store.calls(Operation::Complete), 6);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_transaction_leaves_the_fault_to_the_completion() {
    let (store, _orders) = faulty_orders(Arc::new(Folder::new().into_pool().await)).await;
    let token = calls::claimed(&store, "k").await;
    store.fail_next(Operation::Complete, Fault::BeforeEffect);
    let committed = store.prepare(&id(), token, &mut Extensions::new()).commit(&answer("done"), DAY).await;
    assert_eq!(committed.unwrap(), Committed::Untouched);
    assert!(store.complete(&id(), token, &answer("done"), DAY).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn work_writes_once_whether_its_commit_fails_or_loses_its_reply() {
    let pool: Arc<dyn SqlPool> = Arc::new(Folder::new().into_pool().await);
    let (store, _orders) = faulty_orders(pool.clone()).await;
    let once = Once::transactional(store.clone()).store_timeout(PATIENCE);
    for (key, fault, attempt) in [("failed", Fault::BeforeEffect, 2), ("lost", Fault::AfterEffect, 1)] {
        let order = || {
            let pool = pool.clone();
            once.key("orders", key).run(async move |attempt| {
                let (number, mut extensions) = (attempt.number(), Extensions::new());
                extensions.insert(attempt);
                pool.write(&extensions, &format!("insert into orders values ('{key}')")).await.map(|()| number)
            })
        };
        store.fail_next(Operation::Complete, fault);
        assert_eq!(order().await.is_ok(), fault == Fault::AfterEffect, "{key}");
        assert_eq!(order().await.unwrap().into_result(), attempt, "{key}");
        assert_eq!(pool.number(&format!("select count(*) from orders where name = '{key}'")).await, 1);
    }
}
