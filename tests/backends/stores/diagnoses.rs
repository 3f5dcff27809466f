//! A store's warnings about its server: unencrypted connections, several writers, and why it cannot connect.

use std::sync::Arc;

use support::{calls::id, log::Log, sockets::eventually};
use tower_idempotency::{IdempotencyLayer, Store};

use super::addresses::{closed, connect, store_on_pool};

#[tokio::test]
async fn plain_text_to_a_server_that_is_not_local_is_logged_once_unless_the_url_asks_for_it() {
    #[cfg(feature = "postgres")]
    log_plain_text(support::postgres::Server::shared().database().await.url(), "sslmode=disable").await;
    #[cfg(feature = "mysql")]
    log_plain_text(support::mysql::Server::shared().database().await.url(), "ssl-mode=disabled").await;
}

/// `off` is the parameter with which a URL asks for plain text.
async fn log_plain_text(local: &str, off: &str) {
    // The system resolves this name to the test server, and the store does not know it as local.
    let named = local.replace("127.0.0.1", "127.1");
    for (url, expected) in [(local.to_owned(), 0), (format!("{named}?{off}"), 0), (named, 1)] {
        let (log, _guard) = Log::start();
        let warnings = || log.events("store_configuration", &["WARN", "`tls-rustls`"]).len();
        let connected = connect(&url).await.unwrap();
        assert_eq!(warnings(), expected, "{url}");
        connected.migrate().await.unwrap();
        connected.check().await.unwrap();
        // A startup on the application's pool may make any one of these calls.
        store_on_pool(&url).check().await.unwrap();
        store_on_pool(&url).migrate().await.unwrap();
        store_on_pool(&url).migrate_receipts().await.unwrap();
        assert_eq!(warnings(), 4 * expected, "{url}");
    }
}

#[tokio::test]
async fn plain_text_over_a_unix_socket_is_not_logged() {
    use support::sql::SqlPool;

    let (log, _guard) = Log::start();
    #[cfg(feature = "postgres")]
    {
        let database = support::postgres::Server::shared().database().await;
        let folder = database.pool(1).await.text("show data_directory").await;
        connect(&format!("{}?host={folder}", database.url().replace("127.0.0.1", "127.1"))).await.unwrap();
        // `PGHOST` can name the socket's folder in place of a host.
        let options = tower_idempotency::PostgresStore::options(database.url()).unwrap().host(&folder);
        let store = sqlx::PgPool::connect_lazy_with(options).store();
        store.migrate().await.unwrap();
        store.check().await.unwrap();
    }
    #[cfg(feature = "mysql")]
    {
        let url = support::mysql::Server::shared().url();
        let socket = sqlx::MySqlPool::connect(&url).await.unwrap().text("select @@socket").await;
        connect(&format!("{}?socket={socket}", url.replace("127.0.0.1", "127.1"))).await.unwrap();
    }
    assert_eq!(log.events("store_configuration", &["`tls-rustls`"]), [""; 0]);
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn check_warns_of_galera_and_of_a_server_that_is_not_supported() {
    use support::mysql;
    use tower_idempotency::MySqlStore;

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
        assert_eq!(log.events("store_configuration", &["WARN", "Galera"]).len(), 1);
        assert_eq!(log.events("store_configuration", &["WARN", "Vitess"]).len(), 1);
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn check_warns_of_citus() {
    use support::{postgres, sql::SqlPool};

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
    assert_eq!(log.events("store_configuration", &["WARN", "Citus"]).len(), 1);
}

#[tokio::test]
async fn a_store_that_gets_no_connection_says_why() {
    let ((address, _socket), (log, _guard)) = (closed(), Log::start());
    let schemes = [
        #[cfg(feature = "postgres")]
        "postgres",
        #[cfg(feature = "mysql")]
        "mysql",
    ];
    for scheme in schemes {
        let store = store_on_pool(&format!("{scheme}://shop@{address}/shop"));
        let layer = IdempotencyLayer::new(store as Arc<dyn Store>);
        tokio::spawn(async move { layer.status(&id("k")).await.map(drop) });
    }
    eventually(|| log.events("store_unreachable", &["WARN", "onnection refused"]).len() == schemes.len()).await;
}
