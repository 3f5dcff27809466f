//! An application on SQLite whose transactions read and then write, through a single connection.

use sqlx::{SqlitePool, sqlite::SqlitePoolOptions};
use support::{
    calls::until,
    prelude::*,
    sql::SqlPool,
    sqlite::{Folder, patient},
};
use tower_idempotency::SqliteStore;

use super::{layer, send};

const ORDERS: usize = 40;

enum StoreFile {
    Shared,
    Own,
}

async fn sell(pool: &SqlitePool, begin: &'static str) -> sqlx::Result<()> {
    let mut tx = pool.begin_with(begin).await?;
    let sold: i64 = sqlx::query_scalar("select sold from stock").fetch_one(&mut *tx).await?;
    sqlx::query("update stock set sold = $1").bind(sold + 1).execute(&mut *tx).await?;
    tx.commit().await
}

/// Sends orders from eight clients, and returns the responses to those that fail.
async fn failed_orders(file: StoreFile, begin: &'static str) -> Vec<Answer> {
    let folders = [Folder::new(), Folder::new()];
    let pool = SqlitePoolOptions::new().max_connections(1).acquire_timeout(PATIENCE);
    let pool = pool.connect_with(SqliteStore::options(folders[0].file()).busy_timeout(PATIENCE)).await.unwrap();
    pool.run("pragma journal_mode = wal; create table stock (sold); insert into stock values (0)").await;
    let store = patient(match file {
        StoreFile::Shared => pool.clone(),
        StoreFile::Own => folders[1].pool().await,
    });
    store.migrate().await.unwrap();

    let handler = {
        let pool = pool.clone();
        async move || sell(&pool, begin).await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
    };
    let layer = layer(store).scope(|_| Some("user/7".into())).store_timeout(PATIENCE);
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    let order = async |number: usize| send(&app, "POST /", "", &number.to_string(), "{}").await;
    let mut answers: Vec<_> = stream::iter(0..ORDERS).map(order).buffer_unordered(8).collect().await;
    answers.retain(|answer| answer.status != 200);
    assert_eq!(usize::try_from(pool.number("select sold from stock").await), Ok(ORDERS - answers.len()));
    answers
}

#[tokio::test]
async fn on_sqlite_every_order_succeeds_with_a_separate_file_or_with_begin_immediate() {
    assert_eq!(failed_orders(StoreFile::Own, "begin").await, []);
    assert_eq!(failed_orders(StoreFile::Shared, "begin immediate").await, []);
}

#[tokio::test]
async fn in_a_shared_sqlite_file_the_writes_of_the_store_fail_deferred_transactions() {
    let failed = until("an order fails", async || failed_orders(StoreFile::Shared, "begin").await.pop()).await;
    assert!(failed.text().contains("database is locked"), "{failed:?}");
}
