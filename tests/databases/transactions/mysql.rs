//! Transactional mode on MariaDB: isolation levels and deadlocks.

use std::{sync::Arc, time::Duration};

use axum::http::{Extensions, StatusCode};
use sqlx::{
    Connection, MySqlPool,
    mysql::{MySqlConnectOptions, MySqlPoolOptions},
};
use support::{
    calls::{DAY, LONG, answer, claimed, id, until},
    mysql::Server,
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{
    Isolation, MySqlStore, Store,
    store::{Committed, Fenced, Lease, TransactionalStore},
};

use super::app::{self, App};

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_never_touches_the_transaction_costs_no_connection() {
    let database = Server::shared().database().await;
    let pool = MySqlPoolOptions::new().max_connections(1).acquire_timeout(Duration::from_secs(3));
    let pool = pool.connect_lazy(database.url()).unwrap();
    let _held = until("the pool connects", async || pool.acquire().await.ok()).await;
    let store = Arc::new(MySqlStore::new(pool).statement_time(PATIENCE));
    let app = App::with(Arc::new(database.pool(1).await), store, |layer| layer.store_timeout(PATIENCE)).await;
    app::only_a_handler_that_writes_needs_a_connection(&app).await;
}

/// A commit that takes too long may still be under way when the layer marks the run as interrupted.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_committed_after_the_layer_has_given_the_run_up() {
    let database = Server::shared().database().await;
    let pool = database.pool(8).await;
    let store = MySqlStore::new(pool.clone());
    store.migrate().await.unwrap();
    pool.run("create table charges (name varchar(100) primary key)").await;
    let (token, mut prepared) = (claimed(&store, "k").await, Extensions::new());
    let mut transaction = store.prepare(&id("k"), token, &mut prepared);
    pool.write(&prepared, "insert into charges values ('k')").await.unwrap();
    let over = Lease { term: Duration::ZERO, ..LONG };
    assert_eq!(store.renew(&id("k"), token, over, None).await.unwrap(), Fenced::Applied);
    assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Lost);
    assert_eq!(pool.number("select count(*) from charges").await, 0);
}

/// As an instance that stood still for longer than its lease, and is killed when it goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_has_lost_its_record_commits_nothing_even_if_its_connection_breaks() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let options = database.url().parse::<MySqlConnectOptions>().unwrap().port(proxy.port());
    let (pool, direct) = (MySqlPool::connect_with(options).await.unwrap(), database.pool(1).await);
    let (store, other) = (MySqlStore::new(pool.clone()), MySqlStore::new(direct.clone()));
    store.migrate().await.unwrap();
    direct.run("create table charges (name varchar(100) primary key)").await;
    proxy.hang_up_after(b"release savepoint");
    for key in (0..20).map(|at| format!("k{at}")) {
        let (token, mut prepared) = (claimed(&store, &key).await, Extensions::new());
        let mut transaction = store.prepare(&id(&key), token, &mut prepared);
        pool.write(&prepared, &format!("insert into charges values ('{key}')")).await.unwrap();
        assert_eq!(other.release(&id(&key), token).await.unwrap(), Fenced::Applied);
        assert!(transaction.commit(&answer("x"), DAY).await.is_err());
    }
    // Waits for the transactions that have used the table.
    direct.run("alter table charges comment = 'settled'").await;
    assert_eq!(direct.number("select count(*) from charges").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn at_every_isolation_level_a_handler_slower_than_its_lease_commits_and_its_client_may_be_gone() {
    for level in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let database = Server::shared().database().await;
        let pool = database.pool(8).await;
        let store = MySqlStore::new(pool.clone()).isolation(level);
        let set = |layer: app::Layer| layer.lease(Duration::from_millis(300));
        let app = App::with(Arc::new(pool), Arc::new(store), set).await;
        app::a_slow_handler_commits_without_its_client(&app).await;
    }
}

/// The handler meets another transaction that holds what it wants and wants what it holds, and has done more. It overlooks
/// that the server rolled its own one back.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_lost_a_deadlock_is_a_503_with_nothing_done_and_the_next_attempt_is_told() {
    let database = Server::shared().database().await;
    let pool = database.pool(8).await;
    let app = App::with(Arc::new(pool.clone()), Arc::new(MySqlStore::new(pool.clone())), |layer| layer).await;
    pool.run("create table counts (id int primary key, n int); insert into counts values (1, 0), (2, 0)").await;
    let steps = "charge\nupdate counts set n = 1 where id = 1\nwait\ntry update counts set n = 2 where id = 2";
    let first = app.spawn("k", steps);
    let mut other = sqlx::MySqlConnection::connect(database.url()).await.unwrap();
    let more = (0..50).map(|at| format!("insert into charges values ('other-{at}');")).collect::<String>();
    let more = sqlx::AssertSqlSafe(format!("begin; {more} update counts set n = 1 where id = 2"));
    sqlx::raw_sql(more).execute(&mut other).await.unwrap();
    app.until_waiting(1).await;
    app.pass(1);
    sqlx::raw_sql("update counts set n = 2 where id = 1").execute(&mut other).await.unwrap();
    sqlx::raw_sql("rollback").execute(&mut other).await.unwrap();
    assert_eq!(first.await.unwrap().status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(app.charges().await, 0);
    let retry = app.send("k", steps).await;
    assert_eq!((retry.status, retry.text()), (StatusCode::CREATED, "run 2, attempt 2"));
    assert!(app.send("k", steps).await.is_replay());
    assert_eq!(app.charges().await, 1);
}

#[tokio::test]
async fn with_snapshot_isolation_a_handler_commits_whose_lease_was_renewed_after_its_first_read() {
    let database = Server::shared().database().await;
    let pool = database.pool(1).await;
    pool.run("create table charges (n int)").await;
    let store = MySqlStore::new(pool.clone());
    store.migrate().await.unwrap();
    let (token, mut prepared) = (claimed(&store, "k").await, Extensions::new());
    let mut transaction = store.prepare(&id("k"), token, &mut prepared);
    pool.write(&prepared, "set @a = 0 /*M!101108 , innodb_snapshot_isolation = on */; select * from charges")
        .await
        .unwrap();
    assert_eq!(store.renew(&id("k"), token, LONG, None).await.unwrap(), Fenced::Applied);
    assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Applied);
}

#[tokio::test]
async fn a_response_that_max_allowed_packet_has_no_room_for_is_rejected_and_leaves_the_transaction_usable() {
    let database = Server::shared().database().await;
    let pool = database.pool(1).await;
    pool.run("create table charges (n int)").await;
    let store = MySqlStore::new(pool.clone()).statement_time(support::sockets::PATIENCE);
    store.migrate().await.unwrap();
    let room = (usize::try_from(pool.number("select @@max_allowed_packet").await).unwrap() - 8192) / 2;
    let head = answer(&"x".repeat(room)).as_encoded().len() - room;
    let of_length = |bytes: usize| answer(&"x".repeat(bytes - head));

    let mut prepared = Extensions::new();
    let mut transaction = store.prepare(&id("k"), claimed(&store, "k").await, &mut prepared);
    pool.write(&prepared, "insert into charges values (1)").await.unwrap();
    assert!(transaction.commit(&of_length(room + 1), DAY).await.unwrap_err().is_rejected());
    assert_eq!(transaction.commit(&of_length(room), DAY).await.unwrap(), Committed::Applied);
    assert_eq!(pool.number("select count(*) from charges").await, 1);
}

#[tokio::test]
async fn a_run_that_has_lost_its_record_leaves_the_settings_of_its_session_as_they_were() {
    let database = Server::shared().database().await;
    let pool = database.pool(1).await;
    let store = MySqlStore::new(pool.clone()).own_connections(0);
    store.migrate_receipts().await.unwrap();
    let mut prepared = Extensions::new();
    let mut transaction = store.prepare(&id("k"), tower_idempotency::store::Token::random(), &mut prepared);
    pool.write(&prepared, "set wait_timeout = 4321").await.unwrap();
    assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Lost);
    assert_eq!(pool.number("select @@wait_timeout").await, 4321);
}
