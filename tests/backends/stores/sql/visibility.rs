//! `hide_values` keeps responses out of the statement text, which servers show in slow-query logs and session lists.

use http::Extensions;
use support::{
    calls::{DAY, answer, claimed, completed, id},
    proxy::Proxy,
    sql::{SqlPool, SqlStore},
};
use tower_idempotency::store::Committed;

/// Returns whether a completion or a commit sends its response as text.
async fn shows_response(proxy: &Proxy, pool: &dyn SqlPool, store: impl SqlStore, key: &str) -> bool {
    store.migrate().await.unwrap();
    store.check().await.unwrap();
    let sent = proxy.round_trips(async {
        let (plain, mut prepared) = (format!("{key} plain"), Extensions::new());
        completed(&store, &plain, claimed(&store, &plain).await, "secret").await;
        let mut transaction = store.prepare(&id(key), claimed(&store, key).await, &mut prepared);
        pool.write(&prepared, "select 1").await.unwrap();
        assert_eq!(transaction.commit(&answer("secret"), DAY).await.unwrap(), Committed::Applied);
    });
    String::from_utf8_lossy(&sent.await.concat()).contains("736563726574")
}

#[tokio::test]
async fn with_hide_values_no_statement_contains_a_response() {
    #[cfg(feature = "postgres")]
    {
        use sqlx::PgPool;
        use tower_idempotency::PostgresStore;

        let database = support::postgres::Server::shared().database().await;
        let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
        let pool = PgPool::connect_lazy_with(PostgresStore::options(database.url()).unwrap().port(proxy.port()));
        let store = PostgresStore::new(pool.clone());
        assert!(shows_response(&proxy, &pool, store.clone(), "a").await);
        assert!(!shows_response(&proxy, &pool, store.clone().hide_values(), "b").await);
        assert!(!shows_response(&proxy, &pool, store.hide_values().without_prepared_statements(), "c").await);
    }
    #[cfg(feature = "mysql")]
    {
        use sqlx::MySqlPool;
        use tower_idempotency::MySqlStore;

        let database = support::mysql::Server::shared().database().await;
        let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
        let pool = MySqlPool::connect_lazy_with(MySqlStore::options(database.url()).unwrap().port(proxy.port()));
        assert!(shows_response(&proxy, &pool, MySqlStore::new(pool.clone()), "a").await);
        assert!(!shows_response(&proxy, &pool, MySqlStore::new(pool.clone()).hide_values(), "b").await);
    }
}

/// A pooler then does not have to support prepared statements.
#[cfg(feature = "mysql")]
#[tokio::test]
async fn on_a_borrowed_mysql_connection_values_are_sent_as_text_only_if_sqlx_logs_no_statements() {
    use sqlx::{ConnectOptions, MySqlPool};
    use tower_idempotency::MySqlStore;

    let database = support::mysql::Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let logged = MySqlStore::options(database.url()).unwrap().port(proxy.port());
    for (key, options, is_text) in [("a", logged.clone(), false), ("b", logged.disable_statement_logging(), true)] {
        let store = MySqlStore::new(MySqlPool::connect_lazy_with(options)).own_connections(0);
        store.migrate().await.unwrap();
        let sent = proxy.round_trips(completed(&store, key, claimed(&store, key).await, "secret")).await;
        assert_eq!(String::from_utf8_lossy(&sent.concat()).contains(&hex::encode("secret")), is_text);
    }
}
