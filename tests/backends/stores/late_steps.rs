//! On each store, a delayed write of steps never overwrites newer steps.

use std::time::Duration;

use http::Response;
use support::{
    calls::{LONG, answer, claim, claimed, id},
    fresh::{Fresh, KINDS},
    proxy::Proxy,
    sockets::PATIENCE,
};
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claimed, Fenced, Lease, State},
};

/// Steps in their stored form, which releases share.
fn steps(version: u32) -> StoredResponse {
    let response = Response::builder().header("steps-version", format!("{version:010}"));
    StoredResponse::of(&response.body(format!("\"step {version}\"").into()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn older_steps_renew_the_lease_but_replace_nothing() {
    for kind in KINDS {
        let store = Fresh::of(kind);
        let (id, ended) = (id("k"), Lease { term: Duration::ZERO, ..LONG });
        let write = async |token, lease, steps: StoredResponse| {
            assert_eq!(store.renew(&id, token, lease, Some(&steps)).await.unwrap(), Fenced::Applied, "{kind}");
            store.lookup(&id).await.unwrap().unwrap()
        };
        let first = claimed(&store, "k").await;
        assert_eq!(write(first, LONG, steps(9)).await.steps, Some(steps(9)), "{kind}");
        assert_eq!(write(first, ended, steps(70_000)).await.steps, Some(steps(70_000)), "{kind}");
        let record = write(first, LONG, steps(9)).await;
        assert!(matches!(record.state, State::InFlight { .. }), "{kind}");
        assert_eq!(record.steps, Some(steps(70_000)), "{kind}");

        write(first, ended, steps(9)).await;
        let second = claim().replacing(first);
        assert!(matches!(store.claim(&id, &second).await.unwrap(), Claimed::Acquired { attempt: 2 }));
        assert_eq!(write(second.token, LONG, steps(10)).await.steps, Some(steps(70_000)), "{kind}");
        assert_eq!(write(second.token, LONG, answer("no version")).await.steps, Some(answer("no version")), "{kind}");
        assert_eq!(write(second.token, LONG, steps(8)).await.steps, Some(steps(8)), "{kind}");

        let expired = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };
        let _ = store.renew(&id, second.token, expired, None).await.unwrap();
        assert_eq!(write(claimed(&store, "k").await, LONG, steps(1)).await.steps, Some(steps(1)), "{kind}");
    }
}

/// Holds a write of steps in the network until a newer one has passed it on another connection.
async fn overtake(direct: impl Store, delayed: impl Store, proxy: &Proxy) {
    let (id, token) = (id("k"), claimed(&delayed, "k").await);
    let _ = delayed.renew(&id, token, LONG, Some(&steps(1))).await.unwrap();
    proxy.silence(true);
    let (older, newer) = (steps(2), steps(3));
    let (late, ()) = tokio::join!(delayed.renew(&id, token, LONG, Some(&older)), async {
        let _ = direct.renew(&id, token, Lease { term: Duration::ZERO, ..LONG }, Some(&newer)).await.unwrap();
        proxy.silence(false);
    });
    let record = direct.lookup(&id).await.unwrap().unwrap();
    assert!(matches!(record.state, State::InFlight { .. }), "the older write came last");
    assert_eq!((late.unwrap(), record.steps), (Fenced::Applied, Some(newer)));
}

#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis"))]
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_the_network_holds_back_erases_no_newer_step() {
    #[cfg(feature = "postgres")]
    {
        use tower_idempotency::PostgresStore;

        let database = support::postgres::Server::shared().database().await;
        let (pool, proxy) = (database.pool(2).await, Proxy::before(([127, 0, 0, 1], database.port).into()).await);
        let delayed = sqlx::PgPool::connect_lazy_with((*pool.connect_options()).clone().port(proxy.port()));
        let direct = PostgresStore::new(pool);
        direct.migrate().await.unwrap();
        overtake(direct, PostgresStore::new(delayed).statement_time(PATIENCE), &proxy).await;
    }
    #[cfg(feature = "mysql")]
    {
        use tower_idempotency::MySqlStore;

        let database = support::mysql::Server::shared().database().await;
        let (pool, proxy) = (database.pool(2).await, Proxy::before(([127, 0, 0, 1], database.port).into()).await);
        let delayed = sqlx::MySqlPool::connect_lazy_with((*pool.connect_options()).clone().port(proxy.port()));
        let direct = MySqlStore::new(pool);
        direct.migrate().await.unwrap();
        overtake(direct, MySqlStore::new(delayed).statement_time(PATIENCE), &proxy).await;
    }
    #[cfg(feature = "redis")]
    {
        use support::redis_server;
        use tower_idempotency::RedisStore;

        let server = redis_server::Server::shared();
        let (proxy, prefix) = (Proxy::before(server.address()).await, redis_server::prefix());
        let delayed = redis_server::connect_patiently(&format!("redis://127.0.0.1:{}", proxy.port())).await;
        let direct = RedisStore::new(server.connect_patiently().await).prefix(prefix.clone());
        overtake(direct, RedisStore::new(delayed).prefix(prefix), &proxy).await;
    }
}
