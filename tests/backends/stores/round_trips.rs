//! How often each kind of request waits for its store, counted in a proxy.

use std::sync::Arc;

use axum::{Router, body::Body, routing::post};
use futures_util::future::join_all;
use http::{Extensions, Request, StatusCode};
use sqlx::{AssertSqlSafe, Encode, Executor, IntoArguments, MySql, Pool, Postgres, Type, pool::PoolOptions};
use support::{
    calls::{DAY, answer, claimed, completed, id, until},
    databases::{Database, Hosted, Server},
    proxy::Proxy,
    redis_server,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower::ServiceExt;
use tower_idempotency::{
    Attempt, IdempotencyLayer, Isolation, MySqlStore, PostgresStore, Receipt, RedisStore, Store, store::Committed,
};

#[tokio::test]
async fn on_postgres() {
    let database = Server::<Postgres>::shared().database().await;
    let (proxy, pool) = behind_proxy(&database, Postgres::APPLICATION).await;
    PostgresStore::new(pool.clone()).migrate_receipts().await.unwrap();
    assert_eq!(plain(&proxy, pool.store()).await, Plain { first: 2, replay: 2, released: 2, with_step: 3 });
    assert_eq!(transactional(&proxy, &pool).await, 4);
    assert_eq!(with_receipt(&proxy, &pool).await, 7);
    assert_eq!(held(&proxy, &pool, &database).await, 5);
}

#[tokio::test]
async fn on_postgres_switching_roles_and_a_missing_function_take_one_more_each() {
    let database = Server::<Postgres>::shared().database().await;
    let (proxy, pool) = behind_proxy(&database, Postgres::USER).await;
    pool.run(&pool.store().ddl()).await;
    assert_eq!(transactional(&proxy, &pool).await, 6);
    pool.store().migrate().await.unwrap();
    assert_eq!(transactional(&proxy, &pool).await, 5);
}

#[tokio::test]
async fn on_postgres_a_response_above_8_kib_takes_one_more() {
    let database = Server::<Postgres>::shared().database().await;
    let (proxy, pool) = behind_proxy(&database, Postgres::APPLICATION).await;
    pool.store().migrate().await.unwrap();
    assert_eq!(transactional_with_response(&proxy, &pool, 7 << 10).await, 4);
    assert_eq!(transactional_with_response(&proxy, &pool, 9 << 10).await, 5);
}

#[tokio::test]
async fn on_postgres_a_commit_above_read_committed_takes_two_more() {
    let database = Server::<Postgres>::shared().database().await;
    let (proxy, pool) = behind_proxy(&database, Postgres::USER).await;
    let store = PostgresStore::new(pool.clone());
    store.migrate_receipts().await.unwrap();
    let mut counts = Vec::new();
    for store in [store.clone(), store.isolation(Isolation::RepeatableRead)] {
        let pool = pool.clone();
        let handler = async move |attempt: Attempt| {
            attempt.commit("charge", &pool, async |tx| tx.execute("select 1").await.map(drop)).await.unwrap();
        };
        let app = Router::new().route("/", post(handler)).layer(patient(IdempotencyLayer::new(store)));
        counts.push(count(&proxy, async |key| send(&app, "/", key, 200).await).await);
    }
    assert_eq!(counts, [5, 7]);
}

#[tokio::test]
async fn on_mysql() {
    let database = Server::<MySql>::shared().database().await;
    let (proxy, pool) = behind_proxy(&database, MySql::APPLICATION).await;
    MySqlStore::new(pool.clone()).migrate_receipts().await.unwrap();
    assert_eq!(plain(&proxy, pool.store()).await, Plain { first: 2, replay: 2, released: 2, with_step: 3 });
    assert_eq!(transactional(&proxy, &pool).await, 4);
    assert_eq!(with_receipt(&proxy, &pool).await, 7);
    assert_eq!(held(&proxy, &pool, &database).await, 6);
}

#[tokio::test]
async fn on_redis() {
    let proxy = Proxy::before(redis_server::Server::shared().address()).await;
    let store = RedisStore::connect(format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let store = store.prefix(redis_server::prefix());
    assert_eq!(plain(&proxy, store).await, Plain { first: 2, replay: 1, released: 2, with_step: 3 });
}

#[tokio::test]
async fn completions_share_a_round_trip_also_beside_a_locked_record() {
    complete_together(Server::<MySql>::shared().database().await).await;
    complete_together(Server::<Postgres>::shared().database().await).await;
}

async fn complete_together<DB: Hosted>(database: Database<DB>)
where
    Pool<DB>: SqlPool,
{
    let ((proxy, pool), admin) = (behind_proxy(&database, DB::USER).await, database.pool(2).await);
    let (store, direct) = (&pool.store(), &admin.store());
    store.migrate().await.unwrap();
    claimed(direct, "5-locked").await;
    let lock = "select 1 from idempotency_keys where scope = 'tenant' and idempotency_key = '5-locked' for update";
    let locked = admin.hold(lock).await;
    let batch = async |round: &str| {
        let keys: Vec<_> = (0..20).map(|at| format!("{at}-{round}")).collect();
        let tokens = join_all(keys.iter().map(|key| claimed(direct, key))).await;
        join_all(keys.iter().zip(tokens).map(|(key, token)| completed(store, key, token, key))).await;
    };
    assert_eq!(count(&proxy, batch).await, 1);
    drop(locked);
    admin.close().await;
}

#[derive(Debug, PartialEq)]
struct Plain {
    first: usize,
    replay: usize,
    released: usize,
    with_step: usize,
}

async fn plain(proxy: &Proxy, store: impl Store) -> Plain {
    let step = async |attempt: Attempt| attempt.step("charge", async |_| Ok::<_, String>(())).await.unwrap();
    let app = Router::new()
        .route("/", post(async || ()))
        .route("/busy", post(async || StatusCode::TOO_MANY_REQUESTS))
        .route("/step", post(step))
        .layer(patient(IdempotencyLayer::new(store)));
    send(&app, "/", "done", 200).await;
    Plain {
        first: count(proxy, async |key| send(&app, "/", key, 200).await).await,
        replay: count(proxy, async |_| send(&app, "/", "done", 200).await).await,
        released: count(proxy, async |key| send(&app, "/busy", key, 429).await).await,
        with_step: count(proxy, async |key| send(&app, "/step", key, 200).await).await,
    }
}

/// Counts a request whose transaction has one statement of the handler.
async fn transactional(proxy: &Proxy, pool: &(impl SqlPool + Clone + 'static)) -> usize {
    transactional_with_response(proxy, pool, 0).await
}

async fn transactional_with_response(proxy: &Proxy, pool: &(impl SqlPool + Clone + 'static), bytes: usize) -> usize {
    let (layer, pool) = (patient(IdempotencyLayer::transactional(pool.store())), Arc::new(pool.clone()));
    let handler =
        move |prepared: Extensions| async move { pool.write(&prepared, "select 1").await.map(|()| "x".repeat(bytes)) };
    let app = Router::new().route("/", post(handler)).layer(layer);
    count(proxy, async |key| send(&app, "/", key, 200).await).await
}

async fn with_receipt<DB: Hosted>(proxy: &Proxy, pool: &Pool<DB>) -> usize
where
    Pool<DB>: SqlPool,
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    for<'q> String: Encode<'q, DB> + Type<DB>,
    DB::Arguments: IntoArguments<DB>,
{
    let (layer, pool) = (patient(IdempotencyLayer::new(pool.store())), pool.clone());
    let work = move |receipt: Receipt<()>| async move {
        let (mut tx, statement) = (pool.begin().await?, receipt.statement(&()));
        tx.execute("select 1").await?;
        tx.execute(sqlx::query(AssertSqlSafe(statement.sql)).bind(statement.parameter)).await?;
        tx.commit().await
    };
    let handler = move |attempt: Attempt| async move { attempt.commit_once("charge", work).await.unwrap() };
    let app = Router::new().route("/", post(handler)).layer(layer);
    count(proxy, async |key| send(&app, "/", key, 200).await).await
}

/// Counts for how many round trips such a transaction keeps a connection from the pool, with those of sqlx.
async fn held<DB: Hosted>(proxy: &Proxy, pool: &Pool<DB>, database: &Database<DB>) -> usize
where
    Pool<DB>: SqlPool,
{
    let (store, direct) = (pool.store(), database.pool(1).await.store());
    let commit = async |key: &str| {
        let mut prepared = Extensions::new();
        let mut transaction = store.prepare(&id(key), claimed(&direct, key).await, &mut prepared);
        pool.write(&prepared, "select 1").await.unwrap();
        assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Applied);
        until("the connection is back", async || (pool.num_idle() == 1).then_some(())).await;
    };
    fewest(proxy, |_| true, commit).await
}

/// Leaves out what sqlx sends when a connection leaves its pool or comes back.
async fn count(proxy: &Proxy, request: impl AsyncFn(&str)) -> usize {
    let of_pool: [&[u8]; 5] = [
        b"S\0\0\0\x04",
        b"Q\0\0\0\x2cROLLBACK TO SAVEPOINT _sqlx_savepoint_1",
        b"Q\0\0\0\x0dROLLBACK",
        b"\x01\0\0\0\x0e",
        b"\x09\0\0\0\x03ROLLBACK",
    ];
    fewest(proxy, |sent| !of_pool.iter().any(|start| sent.starts_with(start)), request).await
}

/// Repeats a request with new keys, because the first ones also log in and prepare statements.
async fn fewest(proxy: &Proxy, counts: impl Fn(&[u8]) -> bool, request: impl AsyncFn(&str)) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..20 {
        let sent = proxy.round_trips(request(&uuid::Uuid::new_v4().to_string())).await;
        fewest = fewest.min(sent.iter().filter(|sent| counts(sent)).count());
    }
    fewest
}

async fn send(app: &Router, path: &str, key: &str, status: u16) {
    let request = Request::post(path).header("idempotency-key", key).body(Body::empty()).unwrap();
    assert_eq!(app.clone().oneshot(request).await.unwrap().status(), status);
}

fn patient<S: Store>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.lease(10 * PATIENCE).store_timeout(PATIENCE)
}

async fn behind_proxy<DB: Hosted>(database: &Database<DB>, user: &str) -> (Proxy, Pool<DB>) {
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    // Without TLS, so the proxy can tell pings from statements.
    let plain = if DB::NAME == "MySQL" { "disabled" } else { "disable" };
    let url = format!("{user}@127.0.0.1:{}/{}?sslmode={plain}", proxy.port(), database.name);
    (proxy, PoolOptions::new().max_connections(1).connect(&url).await.unwrap())
}
