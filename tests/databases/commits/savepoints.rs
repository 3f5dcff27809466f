//! Above read committed, the commit guard on PostgreSQL works with sqlx's savepoints, whatever their names are.

use std::{future::pending, pin::pin, sync::Arc};

use futures_util::future::select;
use sqlx::{PgPool, postgres::PgPoolOptions};
use support::{postgres, proxy::Proxy, sockets::PATIENCE, sql::SqlPool};
use tokio::sync::Notify;
use tower_idempotency::{Attempt, Isolation, PostgresStore};

use super::app::{CommitShop, Do::*, fail, sql};

/// The start of a savepoint's name in the statements of sqlx. Ours are in lower case.
const OF_SQLX: &str = "SAVEPOINT _sqlx";

/// Returns a serializable shop, in which the server gets this text in place of `OF_SQLX`.
async fn shop_with(text: &str) -> (CommitShop, PgPool, Proxy) {
    let database = postgres::schema().await;
    let other = database.pool(4).await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    proxy.rewrite(OF_SQLX, text);
    proxy.record_messages();
    let options = (*other.connect_options()).clone().port(proxy.port());
    let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect_lazy_with(options);
    let mut shop = CommitShop::with_receipts(pool.clone(), other.clone(), database).await;
    shop.store = Arc::new(PostgresStore::new(other).isolation(Isolation::Serializable));
    (shop, pool, proxy)
}

/// Returns whether `commit and chain` begins a new transaction although the old one has a savepoint. Early minor
/// releases of PostgreSQL 12 and 13 only commit, so the statements that follow a successful commit fail.
async fn chains_after_a_savepoint(pool: &PgPool) -> bool {
    let probe = "begin; savepoint first; commit and chain; savepoint second; rollback";
    sqlx::raw_sql(probe).execute(pool).await.is_ok()
}

#[tokio::test]
async fn if_sqlx_renames_its_savepoints_commits_work_and_the_guard_holds() {
    let (shop, _, proxy) = shop_with("SAVEPOINT _next").await;
    assert_eq!(shop.book_anew(vec![Insert("seat"), Nested(vec![Insert("meal")])]).await, 201);
    assert_eq!(shop.book_anew(vec![Insert("refused"), Refuse]).await, 409);
    assert_eq!(shop.take_rows().await, ["meal", "seat"]);

    // The failed `begin` makes sqlx lose a level. Without the guard, it would then send `COMMIT` for the outer savepoint.
    let lose = [Try(vec![fail()]), Try(vec![Nested(vec![])]), Try(vec![sql("select 1")]), Try(vec![Insert("payout")])];
    assert_eq!(shop.book_anew(vec![Insert("debit"), Try(vec![Nested(lose.into())])]).await, 422);
    assert_eq!(shop.take_rows().await, [""; 0]);
    assert!(proxy.replies().contains("_next_savepoint_1"), "sqlx has another name by now");
}

#[tokio::test]
async fn each_ending_keeps_the_connection_and_a_correct_closure_causes_no_error_on_the_server() {
    let (shop, pool, proxy) = shop_with(OF_SQLX).await;
    let (session, own) = (pool.text("select pg_backend_pid()::text").await, pool.clone());
    assert_eq!([shop.book_anew(vec![Insert("seat")]).await, shop.book_anew(vec![Refuse]).await], [201, 409]);
    let gives_up = async move |_, attempt: Attempt| {
        attempt.commit("book", &own, async |_| Err::<(), _>(sqlx::Error::RowNotFound)).await.unwrap_err();
    };
    shop.post("k", gives_up).await;
    assert_eq!(shop.take_rows().await, ["seat"]);
    let replies = proxy.replies();
    if chains_after_a_savepoint(&pool).await {
        assert!(!replies.contains("ERROR"), "{replies:?}");
    }

    for script in [vec![fail()], vec![Try(vec![fail()])], vec![sql("rollback")], vec![sql("commit"), Refuse]] {
        assert_eq!(shop.book_anew(script).await, 422);
    }
    assert_eq!(pool.text("select pg_backend_pid()::text").await, session);
}

/// A dropped call cannot wait, so it relies on sqlx sending a statement in the first poll.
#[tokio::test]
async fn a_dropped_call_keeps_the_connection_and_causes_no_error_on_the_server() {
    let (shop, pool, proxy) = shop_with(OF_SQLX).await;
    let session = pool.text("select pg_backend_pid()::text").await;
    let own = pool.clone();
    let handler = async move |_, attempt: Attempt| {
        let has_written = Notify::new();
        let call = attempt.commit("book", &own, async |tx| {
            sqlx::raw_sql("insert into writes values ('seat')").execute(tx).await?;
            has_written.notify_one();
            pending::<sqlx::Result<()>>().await
        });
        select(pin!(call), pin!(has_written.notified())).await;
    };
    shop.post("k", handler).await;
    assert_eq!(shop.take_rows().await, [""; 0]);
    assert_eq!(pool.text("select pg_backend_pid()::text").await, session);
    assert!(!proxy.replies().contains("ERROR"), "{:?}", proxy.replies());
}
