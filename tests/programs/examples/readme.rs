//! The README's production example for plain mode, on PostgreSQL.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use axum::{Extension, Router, body::Body, http::Request, routing::post};
use futures_util::future::join_all;
use support::{calls::until, postgres, sql::SqlPool};
use tokio::sync::Semaphore;
use tower::ServiceExt;

use self::printed::{UserId, layer};

/// `tests/behaviour/docs/readme.rs` compares this with the README.
#[rustfmt::skip]
#[allow(unreachable_pub, reason = "it has the text of the README")]
mod printed {
    use axum::Extension;
    use tower_idempotency::{IdempotencyLayer, PostgresStore, store::StoreError};

    /// Your authentication middleware, in an outer layer, adds this to each request.
    #[derive(Clone)]
    pub struct UserId(pub u64);

    pub async fn layer(url: &str) -> Result<IdempotencyLayer<PostgresStore>, StoreError> {
        let store = PostgresStore::connect(url).await?; // Or `new(pool)` with sqlx 0.9.
        store.migrate().await?; // Creates the table `idempotency_keys`.
        Ok(IdempotencyLayer::new(store)
            .recommended() // Lets duplicates wait, and purges expired keys.
            .scope_from((), |Extension(UserId(id))| id)) // Each user has their own keys.
    }
}

/// Starts an instance whose handler counts its runs, and responds when it gets a permit.
async fn instance(url: &str, runs: &Arc<AtomicUsize>, permits: &Arc<Semaphore>) -> Router {
    let (runs, permits) = (Arc::clone(runs), Arc::clone(permits));
    let comment = async move |Extension(UserId(user))| {
        let run = runs.fetch_add(1, SeqCst) + 1;
        drop(permits.acquire().await.unwrap());
        format!("comment {run} of user {user}")
    };
    Router::new().route("/v1/comments", post(comment)).route_layer(layer(url).await.unwrap())
}

/// Returns the body of the response. It repeats the request after a 503, which a busy machine can cause.
async fn comment(app: &Router, user: u64, key: &str) -> String {
    let response = until("a response", async || {
        let request = Request::post("/v1/comments").header("idempotency-key", key).extension(UserId(user));
        Some(app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).filter(|it| it.status() != 503)
    });
    String::from_utf8(axum::body::to_bytes(response.await.into_body(), 1000).await.unwrap().into()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_run_duplicates_at_two_instances_once_and_give_all_the_response() {
    let (database, runs, permits) = (postgres::schema().await, Arc::default(), Arc::new(Semaphore::new(0)));
    let apps = [instance(database.url(), &runs, &permits).await, instance(database.url(), &runs, &permits).await];
    let duplicates = join_all((0..10).map(|number| comment(&apps[number % 2], 1, "key-1")));
    let finish = async {
        until("the handler runs", async || (runs.load(SeqCst) > 0).then_some(())).await;
        permits.add_permits(1);
    };
    assert_eq!(tokio::join!(duplicates, finish).0, ["comment 1 of user 1"; 10]);

    drop(apps);
    let restarted = instance(database.url(), &runs, &permits).await;
    assert_eq!((&*comment(&restarted, 1, "key-1").await, runs.load(SeqCst)), ("comment 1 of user 1", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_keep_two_users_with_one_key_apart() {
    let database = postgres::schema().await;
    let app = instance(database.url(), &Arc::default(), &Arc::new(Semaphore::new(1))).await;
    for _ in 0..2 {
        assert_eq!(comment(&app, 1, "key-1").await, "comment 1 of user 1");
        assert_eq!(comment(&app, 2, "key-1").await, "comment 2 of user 2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_purge_expired_records() {
    let (database, runs, permits) = (postgres::schema().await, Arc::default(), Arc::new(Semaphore::new(1)));
    let (app, pool) = (instance(database.url(), &runs, &permits).await, database.pool(1).await);
    comment(&app, 1, "old").await;
    let a_day_later = "update idempotency_keys
        set expires_at = expires_at - interval '25 h', purge_at = purge_at - interval '25 h'";
    pool.run(a_day_later).await;
    comment(&app, 1, "new").await;

    // A new instance purges at once, which saves waiting for the next purge of the first.
    let _restarted = instance(database.url(), &runs, &permits).await;
    let keys = async || pool.column("select idempotency_key from idempotency_keys", 0).await;
    until("only the expired record is purged", async || (keys().await == ["new"]).then_some(())).await;
}
