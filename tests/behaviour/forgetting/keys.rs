//! Erasing and forgetting through the layer and `Once`, on each store.

use std::{sync::Arc, time::Duration};

use http::{Response, StatusCode};
use support::{
    calls::{DAY, answer, claim, claimed, completed, id, kept, until},
    map_store::MapStore,
    sockets::PATIENCE,
};
use tower_idempotency::{
    IdempotencyKey, IdempotencyLayer, KeyStatus, MemoryStore, Once, OnceError, Ran, Rejection, Scope, Settled, Store,
    store::{Fenced, Filter, RecordId},
};

/// Checks a store of each kind whose feature is on.
async fn on_each_store(check: impl AsyncFn(Arc<dyn Store>)) {
    check(Arc::new(MemoryStore::new())).await;
    #[cfg(feature = "sql")]
    for home in support::sql::Home::each().await {
        check(Arc::new(home.store(4).await)).await;
    }
    #[cfg(feature = "redis")]
    {
        let server = support::redis_server::Server::start(&[]);
        check(Arc::new(tower_idempotency::RedisStore::new(server.connect_patiently().await))).await;
    }
}

fn layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).store_timeout(PATIENCE)
}

/// Runs work whose result is the key that its step has for a gateway.
async fn work(once: &Once, scope: &str, key: &str) -> Result<Ran<String>, OnceError<()>> {
    let work = once.key(scope, key).run(async |attempt| {
        assert_eq!(attempt.number(), 1);
        Ok(attempt.step("charge", async |key| Ok::<_, ()>(key)).await.unwrap())
    });
    work.await
}

async fn interrupt(once: &Once, scope: &str, key: &str) {
    let work = once.key(scope, key).run(async |attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>(7)).await.unwrap();
        Err::<(), ()>(())
    });
    work.await.unwrap_err();
}

fn is_erased(ran: &Result<Ran<String>, OnceError<()>>) -> bool {
    matches!(ran, Err(OnceError::Refused(Rejection::NotReplayable { status: StatusCode::OK })))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_key_keeps_its_status_and_its_expiry_and_does_not_run() {
    on_each_store(async |store| {
        let once = Once::from(layer(Arc::clone(&store)).retention(35 * DAY));
        work(&once, "tenant", "k").await.unwrap();
        let operator = layer(Arc::clone(&store));
        assert_eq!(operator.erase(&id("k")).await.unwrap(), Settled::Done);
        assert_eq!(once.erase(&id("k")).await.unwrap(), Settled::Done);
        assert!(is_erased(&work(&once, "tenant", "k").await));
        let page = store.as_inspect().unwrap().list(&Filter::new(), None, 100).await.unwrap();
        assert!((34 * DAY..=35 * DAY).contains(&page.records[0].expires_in), "{page:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_key_runs_again_as_attempt_1_with_the_same_gateway_keys() {
    on_each_store(async |store| {
        let once = Once::from(layer(store));
        let gateway_key = work(&once, "tenant", "k").await.unwrap().into_result();
        assert_eq!(once.forget(&id("k")).await.unwrap(), Settled::Done);
        assert_eq!(once.forget(&id("k")).await.unwrap(), Settled::Absent);
        assert_eq!(work(&once, "tenant", "k").await.unwrap(), Ran::Now(gateway_key));
    })
    .await;
}

#[tokio::test]
async fn running_and_interrupted_keys_are_neither_erased_nor_forgotten() {
    let store = Arc::new(MemoryStore::new());
    let layer = layer(Arc::clone(&store));
    claimed(&store, "running").await;
    interrupt(&Once::from(layer.clone()), "tenant", "interrupted").await;
    for (key, expected) in
        [("running", Settled::InFlight), ("interrupted", Settled::Abandoned), ("no", Settled::Absent)]
    {
        assert_eq!(layer.erase(&id(key)).await.unwrap(), expected);
        assert_eq!(layer.forget(&id(key)).await.unwrap(), expected);
    }
    assert_eq!(store.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn erasing_a_scope_counts_what_it_leaves_and_touches_no_other_scope() {
    on_each_store(async |store| {
        let once = Once::from(layer(Arc::clone(&store)));
        // SQL stores keep only a digest of the second one.
        for scope in ["tenant".to_owned(), "t".repeat(600)] {
            let id = |key| RecordId::new(Scope::new(&*scope), IdempotencyKey::new(key).unwrap());
            let neighbour = format!("{scope}2");
            for (scope, key) in [(&scope, "a"), (&scope, "b"), (&neighbour, "a")] {
                work(&once, scope, key).await.unwrap();
            }
            interrupt(&once, &scope, "interrupted").await;
            let _ = store.claim(&id("running"), &claim()).await.unwrap();

            let erased = once.erase_scope(&Scope::new(&*scope)).await.unwrap();
            assert_eq!((erased.completed, erased.in_flight, erased.abandoned, erased.left()), (2, 1, 1, 2));
            assert!(is_erased(&work(&once, &scope, "a").await) && is_erased(&work(&once, &scope, "b").await));
            assert!(matches!(work(&once, &neighbour, "a").await, Ok(Ran::Earlier(_))));
            let steps = store.lookup(&id("interrupted")).await.unwrap().unwrap().decode_steps().unwrap();
            assert_eq!(steps[0].result(), Some("7"));
        }
    })
    .await;
}

#[tokio::test]
async fn erasing_a_scope_reaches_every_page_and_frees_the_memory() {
    let store = Arc::new(MemoryStore::new());
    for key in (0..600).map(|key| key.to_string()) {
        completed(&store, &key, claimed(&store, &key).await, &"x".repeat(1000)).await;
    }
    let before = store.bytes();
    assert_eq!(layer(Arc::clone(&store)).erase_scope(&Scope::new("tenant")).await.unwrap().completed, 600);
    assert!(store.bytes() <= before - 600 * 1000, "{} of {before}", store.bytes());
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
async fn erasing_a_scope_removes_the_expired_rows_that_still_have_a_response() {
    for home in support::sql::Home::each().await {
        let store = home.store(4).await;
        let (id, token) = (id("k"), claimed(&store, "k").await);
        let completed = store.complete(&id, token, &answer("Anna"), Duration::from_millis(1)).await;
        assert_eq!(completed.unwrap(), Fenced::Applied);
        until("the expiry", async || store.lookup(&id).await.unwrap().is_none().then_some(())).await;
        assert_eq!(layer(store).erase_scope(id.scope()).await.unwrap().left(), 0);
        assert!(home.pool(1).await.column("select status from idempotency_keys", 0).await.is_empty());
    }
}

#[tokio::test]
async fn a_store_with_only_the_required_methods_refuses_and_keeps_its_response() {
    let store = Arc::new(MapStore::new(None));
    completed(&store, "k", claimed(&store, "k").await, "Anna").await;
    let layer = layer(Arc::clone(&store));
    assert!(layer.erase(&id("k")).await.unwrap_err().is_rejected());
    assert!(layer.erase_scope(id("k").scope()).await.unwrap_err().is_rejected());
    assert!(layer.forget(&id("k")).await.unwrap_err().is_rejected());
    assert_eq!(kept(&store, "k").await, Some(answer("Anna")));
}

#[tokio::test]
async fn once_reads_the_result_of_a_settled_key_whatever_its_status() {
    let layer = layer(MemoryStore::new());
    let once = Once::from(layer.clone());
    interrupt(&once, "tenant", "k").await;
    let declined = Response::builder().status(402).body("\"declined\"".into()).unwrap();
    assert_eq!(layer.settle(&id("k"), &declined).await.unwrap(), Settled::Done);
    assert_eq!(work(&once, "tenant", "k").await.unwrap(), Ran::Earlier("declined".to_owned()));
    assert_eq!(once.status(&id("k")).await.unwrap(), KeyStatus::Completed("declined".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_nested_key_runs_again_and_the_finished_work_leaves_only_the_two_keys() {
    on_each_store(async |store| {
        let once = Once::from(layer(Arc::clone(&store))).recommended();
        let job = |succeeds: bool| {
            let own = once.clone();
            once.key("jobs", "k").run(async move |_| {
                let is_new = matches!(work(&own, "seats", "k").await.unwrap(), Ran::Now(_));
                succeeds.then_some(is_new).ok_or(())
            })
        };
        job(false).await.unwrap_err();
        assert_eq!(once.forget(&once.key("seats", "k").id().unwrap()).await.unwrap(), Settled::Done);
        assert!(job(true).await.unwrap().into_result());
        assert_eq!(once.drain(PATIENCE).await, 0);
        assert_eq!(store.as_inspect().unwrap().list(&Filter::new(), None, 100).await.unwrap().records.len(), 2);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_work_that_shares_a_nested_key_leaves_no_link_and_forget_still_finds_the_copies() {
    on_each_store(async |store| {
        let once = Once::from(layer(Arc::clone(&store))).recommended();
        // Returns whether the nested key has run. Only the second attempt of an order succeeds.
        let order = async |key: &str| {
            let own = once.clone();
            let ran = once.key("orders", key).run(async move |attempt| {
                let is_new = matches!(work(&own, "customers", "7").await.unwrap(), Ran::Now(_));
                if attempt.is_rerun() { Ok(is_new) } else { Err(()) }
            });
            let ran = ran.await.ok().map(Ran::into_result);
            assert_eq!(once.drain(PATIENCE).await, 0);
            ran
        };
        for pair in 0..7 {
            for name in ["a", "b", "a", "b"] {
                order(&format!("{name}{pair}")).await;
            }
        }
        let records = store.as_inspect().unwrap().list(&Filter::new(), None, 100).await.unwrap().records;
        assert_eq!(records.len(), 2 * 7 + 1, "{records:?}");

        assert_eq!([order("first").await, order("second").await], [None, None]);
        assert_eq!(once.forget(&once.key("customers", "7").id().unwrap()).await.unwrap(), Settled::Done);
        assert_eq!(order("second").await, Some(true));
    })
    .await;
}
