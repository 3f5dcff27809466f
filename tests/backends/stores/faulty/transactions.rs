//! The fault-injecting wrapper around a store with transactions.

use std::{sync::Arc, time::Duration};

use http::Extensions;
use support::{
    calls::{self, DAY, answer},
    sql::{Home, Orders, SqlPool, SqlStore},
};
use tower_idempotency::{
    Store,
    store::{Committed, State, TransactionalStore},
    testing::{Fault, Faulty, Ledger, Operation},
};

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

#[cfg(feature = "sqlite")]
mod sqlite {
    use support::{sockets::PATIENCE, sqlite::Folder};
    use tower_idempotency::Once;

    use super::{super::id, *};

    tower_idempotency::transaction_tests!(faulty_orders(Arc::new(Folder::new().into_pool().await)).await.1);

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
}
