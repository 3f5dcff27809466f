//! A mistake in a store's configuration gets a startup error or a warning that names its cause, and no secret.

use support::{calls::told, log::Log, prelude::*};
use tower_idempotency::store::StoreError;

/// A part of each password, key and scope.
const SECRET: &str = "hunter";

#[track_caller]
fn assert_names(text: &str, cause: &str) {
    assert!(text.contains(cause) && !text.contains(SECRET), "expected {cause:?} and no secret in: {text}");
}

#[track_caller]
fn assert_fails<T>(started: Result<T, StoreError>, cause: &str) {
    let Err(error) = started else { panic!("the service starts despite {cause:?}") };
    assert_names(&told(&error), cause);
    // This is what a failing `main` prints.
    assert_names(&format!("{error:?}"), cause);
}

/// Sends a request to a service that has started without `migrate` or `check`.
async fn assert_warns(store: impl Store, cause: &str) {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(store).scope(|_| Some(SECRET.into())).store_timeout(PATIENCE);
    assert_eq!(charge(&layer, SECRET, &Charges::free()).await.problem(), "store-unavailable");
    assert_names(&log.events("store_call_failed", &["WARN", "claim"]).concat(), cause);
    assert_eq!(log.lines(&["WARN", SECRET]), [""; 0]);
}

/// Checks a service that connects, migrates and checks at startup, and one whose pool connects on first use.
#[cfg(any(feature = "mysql", feature = "postgres"))]
async fn assert_explained(url: &str, at_startup: &str, in_log: &str) {
    use super::addresses::{connect, store_on_pool};

    assert_warns(store_on_pool(url), in_log).await;
    let start = async {
        let store = connect(url).await?;
        store.migrate().await?;
        store.check().await
    };
    assert_fails(start.await, at_startup);
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn a_table_that_is_missing_dropped_or_another_applications_is_named() {
    use support::sql::{Home, Kind};

    for home in Home::each().await {
        let pool = home.pool(2).await;
        assert_warns(pool.store(), "migrate").await;

        let migrated = home.store(2).await;
        support::calls::claimed(&migrated, "k").await;
        pool.run("drop table idempotency_keys").await;
        assert_warns(migrated, "missing").await;

        pool.run("create table idempotency_keys (name text)").await;
        let cause = if home.kind == Kind::Sqlite { "no unique key" } else { "not created by this crate" };
        assert_warns(pool.store(), cause).await;
        assert_fails(pool.store().migrate().await, cause);
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn each_mistake_on_postgres_is_named() {
    use support::{
        calls::until,
        postgres::{Server, Standby},
        sql::SqlPool,
    };

    use super::addresses::{connect, store_on_pool};

    let server = Server::own();
    let database = server.database().await;
    let admin = database.pool(2).await;
    admin.store().migrate().await.unwrap();
    admin.run("create role clerk login password 'hunter2'").await;
    let standby = Standby::of(&server);
    let rules = "values ('host all postgres all trust'), ('host all clerk all password')";
    admin.run(&format!("copy ({rules}) to '{}'", admin.text("show hba_file").await)).await;
    admin.run("select pg_reload_conf()").await;
    let url = database.url().replace("postgres@", "clerk:hunter2@");
    let wrong_password = url.replace("hunter2", "hunter3");
    until("the server asks for passwords", async || connect(&wrong_password).await.err()).await;

    assert_explained(&wrong_password, "password", "authentication").await;
    assert_explained(&format!("{url}_typo"), "does not exist", "database does not exist").await;
    assert_explained(&format!("{url}?options[search_path]=typo"), "schema", "schema").await;
    assert_explained(&format!("{url}?sslmode=require"), "tls-rustls", "tls-rustls").await;
    assert_warns(store_on_pool("postgres:///shop?host=/nonexistent"), "socket").await;
    assert_explained(&url, "INSERT", "privilege").await;
    let replica = database.url().replace(&format!(":{}/", server.port()), &format!(":{}/", standby.port));
    assert_explained(&replica, "read-only", "read-only").await;
    // The server then hides the table.
    admin.run("revoke all on schema public from public").await;
    assert_explained(&url, "privilege", "privilege").await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn each_mistake_on_mysql_is_named() {
    use support::{mysql::Server, sql::SqlPool};

    let server = Server::own();
    let database = server.database().await;
    let admin = database.pool(2).await;
    admin.store().migrate().await.unwrap();
    admin.run("create user clerk identified by 'hunter2'").await;
    let url = database.url().replace("root@", "clerk:hunter2@");

    assert_explained(&url.replace("hunter2", "hunter3"), "password", "authentication").await;
    assert_explained(&format!("{}_typo", database.url()), "Unknown database", "database does not exist").await;
    assert_explained(&server.url(), "database", "database").await;
    assert_explained(&format!("{url}?ssl-mode=required"), "tls-rustls", "tls-rustls").await;
    assert_explained(&url, "denied", "privilege").await;
    // The server hides a table on which the user has no privilege.
    admin.run("create table orders (id int); grant select on orders to clerk").await;
    assert_explained(&url, "denied", "privilege").await;
    admin.run("grant select on idempotency_keys to clerk").await;
    assert_explained(&url, "denied", "privilege").await;
    admin.run("grant all on idempotency_keys to clerk").await;
    server.demote().await;
    assert_explained(&url, "read-only", "read-only").await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn each_mistake_on_redis_is_named() {
    use support::redis_server::{Server, connect_patiently};
    use tower_idempotency::{IdempotencyKey, RedisStore, store::RecordId};

    let assert_explained = async |url: &str, at_startup: &str, in_log: &str| {
        let store = RedisStore::connect(url).await.unwrap();
        assert_fails(store.check().await, at_startup);
        assert_warns(store, in_log).await;
    };
    let server = Server::start(&["--requirepass", "hunter2"]);
    let url = server.url();
    assert_fails(RedisStore::connect(url.replace("hunter2", "hunter3")).await, "password");
    assert_fails(RedisStore::connect(format!("{url}/99")).await, "DB index");
    assert_fails(RedisStore::connect(url.replace("redis:", "rediss:")).await, "TLS");
    let without_password = url.replace(":hunter2@", "");
    assert_fails(RedisStore::connect(&*without_password).await, "Authentication");
    assert_warns(RedisStore::new(connect_patiently(&without_password).await), "authentication").await;

    let store = RedisStore::connect(&*url).await.unwrap().prefix("replicated:");
    let connection = store.new_connection();
    assert_warns(store.wait_for_replicas(1, Duration::from_millis(10), connection), "replicas").await;

    server.command::<()>(&["ACL", "SETUSER", "default", "-set"]);
    assert_explained(&url, "+set", "privilege").await;
    // Only a script needs this command, to read a record that is in flight.
    server.command::<()>(&["ACL", "SETUSER", "default", "+set", "-pttl"]);
    let url = format!("{url}/1");
    let store = RedisStore::connect(&*url).await.unwrap();
    let id = RecordId::new(SECRET.into(), IdempotencyKey::new(SECRET).unwrap());
    let _ = store.claim(&id, &support::calls::claim()).await;
    assert_explained(&url, "+pttl", "privilege").await;
    let replica = Server::start(&[]).replica();
    assert_explained(&replica.url(), "replica", "read-only").await;
    assert_warns(RedisStore::new(replica.connect_patiently().await), "read-only").await;
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn each_mistake_on_sqlite_is_named() {
    use sqlx::SqlitePool;
    use support::sqlite::{Folder, patient};
    use tower_idempotency::SqliteStore;

    let folder = Folder::new();
    let _migrated = folder.store().await;
    let notes = folder.path().join("notes.txt");
    std::fs::write(&notes, "This file has text. ".repeat(100)).unwrap();
    for (options, cause) in [
        (SqliteStore::options(folder.path().join("typo/shop.db")), "cannot be opened"),
        (SqliteStore::options(notes), "not a SQLite database"),
        (SqliteStore::options(folder.file()).read_only(true), "read-only"),
    ] {
        let store = patient(SqlitePool::connect_lazy_with(options));
        assert_warns(store.clone(), cause).await;
        assert_fails(store.check().await, cause);
    }
}
