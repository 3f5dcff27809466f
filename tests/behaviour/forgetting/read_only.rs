//! `erase_scope` lists through a read-only connection only if the store writes through another one.

use std::{
    error::Error,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use support::{
    calls::{claimed, completed, id, until},
    hooks::{Hooked, Hooks},
    prelude::*,
};
use tower_idempotency::store::{Cursor, Filter, Inspect, Page, Record, StoreError};

/// A custom store that has a separate connection for listings, and keeps only the text of their errors.
#[derive(Debug)]
struct Split<S> {
    writer: S,
    reader: S,
    errors: Arc<Mutex<Vec<String>>>,
}

#[async_trait]
impl<S: Inspect> Hooks for Split<S> {
    fn inner(&self) -> &dyn Store {
        &self.writer
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.reader.list(filter, after, limit).await.map_err(|error| {
            self.errors.lock().unwrap().push(error.to_string());
            StoreError::unavailable(error.to_string())
        })
    }
}

/// `E` is the error type of the driver.
async fn assert_distrusts_an_empty_scope<E: Error + 'static>(reader: impl Store) {
    let read_only = IdempotencyLayer::new(reader).store_timeout(PATIENCE);
    let error = read_only.erase_scope(&"empty".into()).await.unwrap_err();
    assert!(error.is_unavailable() && error.source().unwrap().is::<E>(), "{error:?}");
}

async fn assert_erases_through_the_writer<S: Inspect>(writer: S, reader: S) {
    completed(&writer, "order", claimed(&writer, "order").await, "Anna").await;
    let id = id("order");
    let is_completed = |record: &Record| matches!(record.state, State::Completed(_));
    until("the reader has the response", async || reader.lookup(&id).await.ok()?.filter(is_completed)).await;
    let errors = Arc::default();
    let store = Hooked(Split { writer, reader, errors: Arc::clone(&errors) });
    let layer = IdempotencyLayer::new(store).store_timeout(PATIENCE);
    assert_eq!(layer.erase_scope(&"tenant".into()).await.unwrap().completed, 1);
    assert_eq!(*errors.lock().unwrap(), [""; 0], "a store might retry these listings, or raise an alert");
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn a_store_that_lists_on_a_redis_replica_erases_on_the_primary() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let primary = Server::start(&["--repl-diskless-sync-delay", "0"]);
    let replica = Server::start(&[]);
    let writer = RedisStore::connect(("127.0.0.1", primary.port)).await.unwrap();
    let reader = RedisStore::connect(("127.0.0.1", replica.port)).await.unwrap();
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &primary.port.to_string()]);
    let is_linked = || replica.command::<String>(&["INFO", "replication"]).contains("master_link_status:up");
    until("the replica has synchronized", async || is_linked().then_some(())).await;

    assert_distrusts_an_empty_scope::<redis::RedisError>(reader.clone()).await;
    assert_erases_through_the_writer(writer, reader).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_store_that_lists_in_a_read_only_postgres_session_erases_in_another() {
    use tower_idempotency::PostgresStore;

    let server = support::postgres::Server::own();
    let url = format!("postgres://postgres@127.0.0.1:{}", server.port());
    let writer = PostgresStore::connect(&url).await.unwrap();
    writer.migrate().await.unwrap();
    let options = url.parse::<sqlx::postgres::PgConnectOptions>().unwrap();
    let pool = sqlx::PgPool::connect_lazy_with(options.options([("default_transaction_read_only", "on")]));
    let reader = PostgresStore::new(pool);

    assert_distrusts_an_empty_scope::<sqlx::Error>(reader.clone()).await;
    assert_erases_through_the_writer(writer, reader).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn an_applications_connection_to_a_postgres_standby_stays_open() {
    use sqlx::postgres::PgPoolOptions;
    use support::postgres::{Server, Standby};
    use tower_idempotency::PostgresStore;

    let url = |port: u16| format!("postgres://postgres@127.0.0.1:{port}");
    let primary = Server::own();
    let writer = PostgresStore::connect(&url(primary.port())).await.unwrap();
    writer.migrate().await.unwrap();
    let standby = Standby::of(&primary);
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy(&url(standby.port)).unwrap();
    let session = async || sqlx::query_scalar::<_, i32>("select pg_backend_pid()").fetch_one(&pool).await.unwrap();
    let before = session().await;

    assert_erases_through_the_writer(writer, PostgresStore::new(pool.clone()).own_connections(0)).await;
    assert_eq!(session().await, before);
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_store_that_lists_in_a_read_only_mysql_session_erases_in_another() {
    use sqlx::{Executor, mysql::MySqlPoolOptions};
    use tower_idempotency::MySqlStore;

    let database = support::mysql::Server::shared().database().await;
    let writer = MySqlStore::connect(database.url()).await.unwrap();
    writer.migrate().await.unwrap();
    let options = MySqlPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { connection.execute("set session transaction read only").await.map(drop) })
    });
    let reader = MySqlStore::new(options.connect_lazy(database.url()).unwrap());
    let read_only = IdempotencyLayer::new(reader.clone()).store_timeout(PATIENCE);

    // The server is the primary, so its empty listing is complete.
    assert_eq!(read_only.erase_scope(&"tenant".into()).await.unwrap().completed, 0);
    assert_erases_through_the_writer(writer, reader).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn an_applications_connection_to_a_read_only_mysql_stays_open() {
    use sqlx::mysql::MySqlPoolOptions;
    use support::{mysql::Server, sql::SqlPool};
    use tower_idempotency::MySqlStore;

    let server = Server::own();
    let url = |user: &str| format!("mysql://{user}@127.0.0.1:{}/shop", server.port());
    let admin = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    admin.run("create database shop; create user reader; grant all on shop.* to reader").await;
    // The global privileges override `read_only`.
    admin.run("create user writer; grant all on *.* to writer; set global read_only = on").await;
    let writer = MySqlStore::connect(&url("writer")).await.unwrap();
    writer.migrate().await.unwrap();
    let pool = MySqlPoolOptions::new().max_connections(1).connect_lazy(&url("reader")).unwrap();
    let reader = MySqlStore::new(pool.clone()).own_connections(0);
    let session = async || sqlx::query_scalar::<_, u64>("select connection_id()").fetch_one(&pool).await.unwrap();
    let before = session().await;

    assert_erases_through_the_writer(writer, reader.clone()).await;
    assert_eq!(session().await, before);
    assert_distrusts_an_empty_scope::<sqlx::Error>(reader).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn a_write_connection_on_the_new_redis_primary_does_not_vouch_for_a_listing_on_the_old_one() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let old = Server::start(&[]);
    let new = Server::start(&[]);
    let store = RedisStore::connect(("127.0.0.1", old.port)).await.unwrap();
    let on_new = RedisStore::connect(("127.0.0.1", new.port)).await.unwrap();
    let store = store.wait_for_replicas(1, Duration::from_millis(1), on_new.new_connection());
    new.command::<()>(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    old.command::<()>(&["REPLICAOF", "127.0.0.1", &new.port.to_string()]);
    completed(&on_new, "order", claimed(&on_new, "order").await, "Anna").await;

    let error = IdempotencyLayer::new(store).store_timeout(PATIENCE).erase_scope(&"tenant".into()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn an_applications_connection_to_a_redis_replica_stays_open() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let primary = Server::start(&["--repl-diskless-sync-delay", "0"]);
    let replica = Server::start(&[]);
    // This kind of connection never reconnects.
    let connect = async |server: &Server| {
        let config = redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let client = redis::Client::open(server.url()).unwrap();
        RedisStore::new(client.get_multiplexed_async_connection_with_config(&config).await.unwrap())
    };
    let writer = connect(&primary).await;
    let reader = connect(&replica).await;
    completed(&writer, "order", claimed(&writer, "order").await, "Anna").await;
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &primary.port.to_string()]);
    until("the replica has the response", async || reader.lookup(&id("order")).await.ok()?).await;

    let store = Hooked(Split { writer, reader: reader.clone(), errors: Arc::default() });
    let layer = IdempotencyLayer::new(store).store_timeout(PATIENCE);
    let erased = layer.erase_scope(&"tenant".into()).await;
    assert!(reader.lookup(&id("order")).await.unwrap().is_some());
    assert_eq!(erased.unwrap().completed, 1);
}
