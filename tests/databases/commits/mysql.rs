//! What XA transactions change on MySQL and MariaDB.

use std::sync::Arc;

use http::StatusCode;
use sqlx::{AssertSqlSafe, MySql, MySqlPool, mysql::MySqlPoolOptions, query};
use support::{
    databases::Hosted,
    mysql::{Database, Server},
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{Attempt, Isolation, MySqlStore, Receipt};

use super::app::{CommitShop, Do::*, fail, sql};

/// The shop's user has the name of its database, and no right outside of it.
async fn shop_of_plain_user(database: &Database) -> (CommitShop, &str) {
    let (root, user) = (database.pool(4).await, &database.name[..30]);
    root.run(&format!("create user {user}; grant all on {}.* to {user}", database.name)).await;
    let mut shop = CommitShop::with_receipts(root.clone(), root, ()).await;
    shop.pool = Arc::new(pool_of(user, database).await);
    (shop, user)
}

async fn pool_of(user: &str, database: &Database) -> MySqlPool {
    let url = database.url().replace("root@", &format!("{user}@"));
    MySqlPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect(&url).await.unwrap()
}

/// One server plays both primaries. It becomes read-only, and only new connections have the right to write all the same.
#[tokio::test]
async fn after_a_switchover_the_transaction_leaves_the_old_primary() {
    let server = Server::of(MySql::program(false));
    let database = server.database().await;
    let (shop, user) = shop_of_plain_user(&database).await;
    assert_eq!(shop.book("before", vec![Insert("before")]).await, 201);

    let right = if Server::is_mysql() { "super" } else { "read_only admin" };
    shop.other.run(&format!("grant {right} on *.* to {user}; set global read_only = 1")).await;
    // On a busy machine, the old connection may return to its pool only after the tries of one request.
    let mut statuses = Vec::new();
    while statuses.last() != Some(&201) {
        assert!(statuses.len() < 20, "{statuses:?}");
        statuses.push(shop.book("after", vec![Insert("after")]).await);
    }
    assert_eq!(shop.take_rows().await, ["after", "before"]);
}

#[tokio::test]
async fn temporary_tables_work_and_on_mysql_they_need_a_right() {
    let database = Server::shared().database().await;
    let (mut shop, user) = shop_of_plain_user(&database).await;
    let cart = sql("create temporary table cart select 'seat' as name; insert into writes select name from cart; \
        drop temporary table cart");
    if Server::is_mysql() {
        assert_eq!([shop.book_anew(vec![Insert("plain")]).await, shop.book_anew(vec![cart.clone()]).await], [201, 422]);
        assert_eq!(shop.take_rows().await, ["plain"]);
        shop.other.run(&format!("grant session_variables_admin on *.* to {user}")).await;
        shop.pool = Arc::new(pool_of(user, &database).await);
    }
    for (last, status) in
        [(sql("select 1"), 201), (Refuse, 409), (fail(), 422), (sql("release savepoint tower_idempotency"), 422)]
    {
        assert_eq!(shop.book_anew(vec![cart.clone(), last]).await, status);
        if Server::is_mysql() {
            assert_eq!(shop.pool.number("select concat(@@xa_detach_on_prepare)").await, 1);
        }
    }
    assert_eq!(shop.take_rows().await, ["seat"]);
}

#[tokio::test]
async fn the_transaction_has_the_isolation_level_of_the_store() {
    let database = Server::shared().database().await;
    let (pool, other) = (database.pool(1).await, database.pool(4).await);
    let mut shop = CommitShop::with_receipts(pool.clone(), other.clone(), ()).await;
    shop.store = Arc::new(MySqlStore::new(other).isolation(Isolation::ReadCommitted));
    let handler = async move |shop: CommitShop, attempt: Attempt| {
        let counted = attempt.commit("count", &pool, async |tx| {
            let count = || sqlx::query_scalar::<_, i64>("select count(*) from writes");
            let before = count().fetch_one(&mut *tx).await?;
            shop.other.run("insert into writes values ('rival')").await;
            Ok::<_, sqlx::Error>([before, count().fetch_one(tx).await?])
        });
        assert_eq!(counted.await.unwrap(), [0, 1]);
    };
    assert_eq!(shop.post("k", handler).await, 200);
}

#[tokio::test]
async fn commit_once_writes_no_xa_events_to_the_binary_log() {
    let server = Server::of(MySql::program(false).map(|mut program| {
        program.arguments[2].push(" --log-bin=log --server-id=1 --binlog-format=ROW");
        program
    }));
    let database = server.database().await;
    let pool = database.pool(1).await;
    let shop = CommitShop::with_receipts(pool.clone(), database.pool(4).await, ()).await;
    let has_xa_events = async || {
        let events = shop.other.column("show binlog events", 5).await;
        assert!(events.iter().any(|event| event.ends_with(".writes)")), "{events:?}");
        events.iter().any(|event| event.starts_with("XA "))
    };
    let handler = async move |_, attempt: Attempt| {
        let book = async |receipt: Receipt<()>| {
            let (mut tx, statement) = (pool.begin().await?, receipt.statement(&()));
            query("insert into writes values ('once')").execute(&mut *tx).await?;
            query(AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(&mut *tx).await?;
            tx.commit().await
        };
        attempt.commit_once("book", book).await.unwrap();
        if attempt.is_rerun() { StatusCode::CREATED } else { StatusCode::INTERNAL_SERVER_ERROR }
    };
    assert_eq!([shop.post("k", handler.clone()).await, shop.post("k", handler).await], [500, 201]);
    assert!(!has_xa_events().await);

    assert_eq!(shop.book_anew(vec![Insert("xa")]).await, 201);
    assert_eq!(has_xa_events().await, Server::is_mysql());
    assert_eq!(shop.take_rows().await, ["once", "xa"]);
}

#[tokio::test]
async fn a_session_that_cannot_be_restored_is_terminated() {
    let shop = CommitShop::mysql_at("repeatable read").await;
    assert_ne!(shop.book("k", vec![Insert("seat"), sql("set @tower_idempotency_autocommit = 'x'"), Refuse]).await, 201);
    assert_eq!(shop.take_rows().await, [""; 0]);
}
