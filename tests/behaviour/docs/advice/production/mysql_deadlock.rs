//! Why the closure of the helper in `docs/existing.md` has to return every database error.

use sqlx::{AssertSqlSafe, Connection, Executor, MySqlConnection, MySqlPool};
use support::{prelude::*, sql::SqlPool};
use tower_idempotency::MySqlStore;

use super::{layer, mysql_pool::database, send};

/// Loses a deadlock against a transaction that has written more.
async fn lose_deadlock(tx: &mut MySqlConnection, pool: &MySqlPool) -> sqlx::Error {
    let mut other = MySqlConnection::connect_with(&pool.connect_options()).await.unwrap();
    other.execute("begin; update counts set n = 1 where id >= 2 order by id").await.unwrap();
    tx.execute("update counts set n = 1 where id = 0").await.unwrap();
    let (lost, won) = tokio::join!(
        tx.execute("update counts set n = 1 where id = 2"),
        other.execute("update counts set n = 1 where id = 0; rollback")
    );
    won.unwrap();
    lost.unwrap_err()
}

/// Inserts a note. In the first attempt, an optional write then loses a deadlock.
async fn add_note(attempt: Attempt, pool: MySqlPool, returns_error: bool, runs: Runs) -> StatusCode {
    runs.count();
    let is_first = runs.total() == 1;
    let committed = attempt.commit_once("note", async move |receipt| {
        let mut tx = pool.begin().await?;
        tx.execute("insert into notes values (1)").await?;
        if is_first {
            let error = lose_deadlock(&mut tx, &pool).await;
            if returns_error {
                return Err(error);
            }
        }
        let insert = receipt.statement(&());
        sqlx::query(AssertSqlSafe(insert.sql)).bind(insert.parameter).execute(&mut *tx).await?;
        tx.commit().await
    });
    committed.await.map_or(StatusCode::INTERNAL_SERVER_ERROR, |()| StatusCode::CREATED)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_in_commit_once_loses_the_writes_unless_the_closure_returns_its_error() {
    for (returns_error, statuses, notes) in [(true, [500, 201], 1), (false, [201, 201], 0)] {
        let (_database, pool) = database().await;
        let rows = Vec::from_iter((0..50).map(|id| format!("({id}, 0)"))).join(", ");
        pool.run(&format!("create table counts (id int primary key, n int); insert into counts values {rows}")).await;
        let store = MySqlStore::new(pool.clone());
        store.migrate_receipts().await.unwrap();
        let layer = layer(store).resumable().store_timeout(PATIENCE).scope(|_| Some("user/7".into()));
        let for_handler = pool.clone();
        let runs = Runs::default();
        let handler = move |attempt| add_note(attempt, for_handler, returns_error, runs);
        let app = Router::new().route("/", post(handler)).route_layer(layer);
        for status in statuses {
            assert_eq!(send(&app, "POST /", "", "k", "{}").await.status, status);
        }
        assert_eq!(pool.number("select count(*) from notes").await, notes);
    }
}
