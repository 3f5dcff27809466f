//! The warnings of a store about its server: plain text, several writers, and why it cannot connect.

use std::sync::Arc;

use sqlx::{MySqlPool, PgPool};
use support::{
    calls::id,
    log::Log,
    mysql, postgres, redis_server,
    sockets::eventually,
    sql::{SqlPool, SqlStore},
};
use tower_idempotency::{IdempotencyLayer, MySqlStore, PostgresStore, RedisStore, Store};

fn store_on_pool(url: &str) -> Arc<dyn SqlStore> {
    if url.starts_with("mysql") {
        MySqlPool::connect_lazy(url).unwrap().store()
    } else {
        PgPool::connect_lazy(url).unwrap().store()
    }
}

#[tokio::test]
async fn plain_text_to_a_server_that_is_not_local_is_logged_once_unless_the_url_asks_for_it() {
    let (postgres, mysql) = (postgres::Server::shared().database().await, mysql::Server::shared().database().await);
    for (local, off) in [(postgres.url(), "sslmode=disable"), (mysql.url(), "ssl-mode=disabled")] {
        // The system resolves this name to the test server, and the store does not know it as local.
        let named = local.replace("127.0.0.1", "127.1");
        for (url, expected) in [(local.to_owned(), 0), (format!("{named}?{off}"), 0), (named, 1)] {
            let (log, _guard) = Log::start();
            let warnings = || log.events("store_configuration", &["WARN", "plain text", "`tls-rustls`"]).len();
            let connected: Arc<dyn SqlStore> = if url.starts_with("mysql") {
                Arc::new(MySqlStore::connect(&url).await.unwrap())
            } else {
                Arc::new(PostgresStore::connect(&url).await.unwrap())
            };
            assert_eq!(warnings(), expected, "{url}");
            connected.migrate().await.unwrap();
            connected.check().await.unwrap();
            store_on_pool(&url).check().await.unwrap();
            assert_eq!(warnings(), 2 * expected, "{url}");
        }
    }
}

#[tokio::test]
async fn check_warns_of_galera_and_of_a_server_that_is_not_supported() {
    let (log, _guard) = Log::start();
    let usual = mysql::Server::shared().database().await;
    let store = MySqlStore::connect(usual.url()).await.unwrap();
    store.migrate().await.unwrap();
    store.check().await.unwrap();
    assert_eq!(log.lines(&["WARN", "tower_idempotency"]), [""; 0]);
    // Only MariaDB has these options.
    if !mysql::Server::is_mysql() {
        let server = mysql::Server::with("--wsrep-on=ON --binlog-format=ROW --version=10.11.0-MariaDB-Vitess");
        let store = MySqlStore::connect(server.database().await.url()).await.unwrap();
        store.migrate().await.unwrap();
        for _ in 0..2 {
            store.check().await.unwrap();
        }
        assert_eq!(log.events("store_configuration", &["WARN", "Galera", "one node"]).len(), 1);
        assert_eq!(log.events("store_configuration", &["WARN", "Vitess", "not supported"]).len(), 1);
    }
}

#[tokio::test]
async fn check_warns_of_citus() {
    let ((log, _guard), database) = (Log::start(), postgres::Server::shared().database().await);
    let store = database.application_pool(1).await.store();
    store.migrate_receipts().await.unwrap();
    store.check().await.unwrap();
    assert_eq!(log.events("store_configuration", &["WARN", "Citus"]), [""; 0]);
    // Citus is not installed, so another extension takes its name.
    database.pool(1).await.run("update pg_extension set extname = 'citus' where extname = 'plpgsql'").await;
    for _ in 0..2 {
        store.check().await.unwrap();
    }
    assert_eq!(log.events("store_configuration", &["WARN", "Citus", "not supported for commits"]).len(), 1);
}

#[tokio::test]
async fn a_store_that_gets_no_connection_says_why() {
    // The port stays reserved, and nothing listens on it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (log, _guard) = Log::start();
    for scheme in ["postgres", "mysql"] {
        let store = store_on_pool(&format!("{scheme}://shop@{}/shop", socket.local_addr().unwrap()));
        let layer = IdempotencyLayer::new(store as Arc<dyn Store>);
        tokio::spawn(async move { layer.status(&id("k")).await.map(drop) });
    }
    eventually(|| log.events("store_unreachable", &["WARN", "onnection refused"]).len() == 2).await;
}

#[tokio::test]
async fn a_failed_call_of_redis_is_logged_with_its_cause() {
    let ((log, _guard), server) = (Log::start(), redis_server::Server::start(&[]));
    let layer = IdempotencyLayer::new(RedisStore::connect(server.url()).await.unwrap());
    server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys"]);
    layer.status(&id("k")).await.unwrap_err();
    assert_eq!(log.lines(&["WARN", "\"lookup\"", "cause=Redis error NOPERM"]).len(), 1, "{}", log.text());
    server.kill();
    layer.status(&id("k")).await.unwrap_err();
    assert_eq!(log.lines(&["WARN", "\"lookup\"", "cause=connection"]).len(), 1, "{}", log.text());
}
