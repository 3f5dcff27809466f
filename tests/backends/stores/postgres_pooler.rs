//! Each documented PgBouncer configuration, with the application's queries running alongside the store's.

use futures_util::future::join_all;
use http::Extensions;
use sqlx::{ConnectOptions, PgPool, postgres::PgPoolOptions};
use support::{
    calls::{DAY, answer, claimed, completed, id, kept, told},
    postgres::{PgBouncer, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tokio::time::timeout;
use tower_idempotency::{
    PostgresStore, PostgresTransaction,
    store::{Committed, TransactionalStore},
};

const REFUND: &str = "insert into refunds (account) values ($1) returning state";
const READ: &str = "select state from refunds where account = $1 limit 1";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`scripts/check servers` runs this with PgBouncer 1.21 or newer"]
async fn transaction_mode_with_max_prepared_statements_mixes_no_statements() {
    one_pool_for_everything("max_prepared_statements = 200").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_mode_mixes_no_statements() {
    one_pool_for_everything("pool_mode = session\ndefault_pool_size = 11").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_mode_for_a_pool_that_only_the_store_gets_mixes_no_statements() {
    for own_connections in [5, 0] {
        let database = Server::shared().database().await;
        let pooler = PgBouncer::start(&database);
        let store =
            PostgresStore::new(pool_behind(&pooler)).without_prepared_statements().own_connections(own_connections);
        refund_and_read(&store, &database.pool(6).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_support_for_prepared_statements_check_names_the_cure_and_connect_applies_it() {
    for settings in ["", "server_round_robin = 1", "default_pool_size = 1"] {
        let database = Server::shared().database().await;
        let pooler = PgBouncer::without_prepared_statements(&database, settings);
        let store = PostgresStore::new(pool_behind(&pooler));
        timeout(PATIENCE, store.migrate_receipts()).await.expect("one session is enough").unwrap();
        let error = told(&store.check().await.unwrap_err());
        assert!(error.contains("max_prepared_statements") && error.contains("without_prepared_statements"), "{error}");
        refund_and_read(&PostgresStore::connect(pooler.url()).await.unwrap(), &database.pool(6).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_that_hands_out_its_sessions_in_turn_is_recognized_with_any_number_of_them() {
    let database = Server::shared().database().await;
    let pooler = PgBouncer::without_prepared_statements(&database, "server_round_robin = 1\ndefault_pool_size = 6");
    let earlier = pool_behind(&pooler);
    for sessions in 1..=6 {
        for transaction in join_all((0..sessions).map(|_| earlier.begin())).await {
            transaction.unwrap().rollback().await.unwrap();
        }
        let store = format!("{:?}", PostgresStore::connect(pooler.url()).await.unwrap());
        assert!(store.contains("Text"), "{sessions} sessions: {store}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_is_recognized_if_another_client_has_left_prepared_statements_on_its_session() {
    let database = Server::shared().database().await;
    let pooler = PgBouncer::without_prepared_statements(&database, "default_pool_size = 1");
    sqlx::query("select 1").execute(&pool_behind(&pooler)).await.unwrap();
    let store = PostgresStore::connect(pooler.url()).await.unwrap();
    store.migrate().await.unwrap();
    completed(&store, "k", claimed(&store, "k").await, "paid").await;
}

#[tokio::test]
async fn a_direct_connection_is_not_probed_for_a_pooler_and_gets_only_text_without_prepared_statements() {
    let database = support::postgres::schema().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let options = PostgresStore::options(database.url()).unwrap().port(proxy.port());
    let store = PostgresStore::new(PgPool::connect_lazy_with(options.disable_statement_logging()));
    store.migrate().await.unwrap();
    let sent = proxy.round_trips(async { store.check().await.unwrap() }).await;
    assert!(!String::from_utf8_lossy(&sent.concat()).contains("select pg_backend_pid()"));

    let store = store.without_prepared_statements();
    let sent = proxy.round_trips(async { _ = claimed(&store, "k").await }).await;
    assert!(!sent.iter().any(|message| message.starts_with(b"P")), "a statement is parsed separately");
}

fn pool_behind(pooler: &PgBouncer) -> PgPool {
    PgPoolOptions::new().max_connections(6).connect_lazy(pooler.url()).unwrap()
}

async fn one_pool_for_everything(settings: &str) {
    let database = Server::shared().database().await;
    let pooler = PgBouncer::with_settings(&database, settings);
    let pool = pool_behind(&pooler);
    let store = PostgresStore::new(pool.clone());
    refund_and_read(&store, &pool).await;
    join_all((0..12).map(async |key| {
        let (key, mut prepared) = (key.to_string(), Extensions::new());
        let mut transaction = store.prepare(&id(&key), claimed(&store, &key).await, &mut prepared);
        let mut tx = prepared.get::<PostgresTransaction>().unwrap().begin().await.unwrap();
        sqlx::query(REFUND).bind(3).fetch_one(&mut *tx).await.unwrap();
        drop(tx);
        assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Applied);
    }))
    .await;
    assert_eq!(pool.number("select count(*) from refunds where account = 3").await, 12);
}

/// Refunds account 1, and only reads account 2. The enum makes sqlx send queries of its own in between.
async fn refund_and_read(store: &PostgresStore, pool: &PgPool) {
    store.migrate().await.unwrap();
    store.check().await.unwrap();
    pool.run("create type state as enum ('paid'); create table refunds (account int, state state default 'paid')")
        .await;
    join_all((0..8).map(async |client| {
        for key in (0..20).map(|round| format!("{client}-{round}")) {
            let token = claimed(store, &key).await;
            let (refund, read) = (sqlx::query(REFUND).bind(1), sqlx::query(READ).bind(2));
            tokio::try_join!(refund.fetch_all(pool), read.fetch_all(pool)).unwrap();
            completed(store, &key, token, &key).await;
            assert_eq!(kept(store, &key).await, Some(answer(&key)));
        }
    }))
    .await;
    assert_eq!(pool.column("select account || ': ' || count(*) from refunds group by account", 0).await, ["1: 160"]);
}
