//! The crash test on real databases.

use axum::{Router, body::Body, http::Request, routing::post};
use http::StatusCode;
use sqlx::{Executor, PgPool, SqlitePool};
use support::{postgres::Server, sqlite::Folder};
use tower::{BoxError, ServiceExt};
use tower_idempotency::{
    Attempt, IdempotencyLayer, Once, PostgresStore, PostgresTransaction, SqliteStore, SqliteTransaction,
    TransactionError,
    testing::crash::{self, AsyncTrial, Process, Report, Trial, is_final},
};
use uuid::Uuid;

/// Tries a handler on axum that writes into a SQLite file, within its transaction or beside it.
fn in_sqlite(is_within: bool) -> Report {
    crash::test(move |process: &Process| {
        let folder = Folder::new();
        let path = folder.file();
        let process = process.clone();
        let send = move || {
            let (path, process) = (path.clone(), process.clone());
            async move {
                let pool = SqlitePool::connect_with(SqliteStore::options(&path)).await.unwrap();
                pool.execute("create table if not exists charges (amount text)").await.unwrap();
                let store = SqliteStore::new(pool.clone());
                store.migrate().await.unwrap();
                let charge = async move |transaction: SqliteTransaction| -> Result<StatusCode, TransactionError> {
                    let insert = "insert into charges values ('100 EUR')";
                    if is_within {
                        transaction.begin().await?.execute(insert).await?;
                    } else {
                        pool.execute(insert).await?;
                    }
                    Ok(StatusCode::CREATED)
                };
                let layer = IdempotencyLayer::transactional(process.watch(store));
                let app = Router::new().route("/", post(charge)).route_layer(layer);
                let request = Request::post("/").header("idempotency-key", "k").body(Body::empty()).unwrap();
                is_final(app.oneshot(request).await.unwrap().status())
            }
        };
        let check = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let charges: i64 = runtime.block_on(async {
                let pool = SqlitePool::connect_with(SqliteStore::options(folder.file())).await.unwrap();
                let charges = sqlx::query_scalar("select count(*) from charges").fetch_one(&pool).await.unwrap();
                pool.close().await;
                charges
            });
            assert_eq!(charges, 1);
        };
        Trial::new(send, check)
    })
}

#[test]
fn it_finds_a_write_beside_the_transaction_and_none_within_it() {
    let (within, beside) = (in_sqlite(true), in_sqlite(false));
    assert!(within.is_safe(), "{within}");
    assert!(!beside.is_safe(), "{beside}");
}

#[tokio::test]
async fn it_does_the_same_on_postgres_with_an_async_set_up_and_check() {
    async fn book(attempt: Attempt, order: Uuid, beside: Option<PgPool>) -> Result<(), BoxError> {
        let book = sqlx::query("update orders set bookings = bookings + 1 where id = $1").bind(order);
        match beside {
            Some(pool) => book.execute(&pool).await?,
            None => book.execute(&mut *attempt.transaction::<PostgresTransaction>()?.begin().await?).await?,
        };
        Ok(())
    }
    let server = Server::shared();
    let database = server.database().await;
    let pool = database.pool(2).await;
    PostgresStore::new(pool.clone()).migrate().await.unwrap();
    pool.execute("create table orders (id uuid, bookings int)").await.unwrap();
    for is_beside in [false, true] {
        let report = crash::test_async(async |process| {
            let (order, pool, url) = (Uuid::new_v4(), pool.clone(), database.url().to_owned());
            sqlx::query("insert into orders values ($1, 0)").bind(order).execute(&pool).await.unwrap();
            let send = move || {
                let pool = PgPool::connect_lazy(&url).unwrap();
                let once = Once::transactional(process.watch(PostgresStore::new(pool.clone())));
                let work = move |attempt| book(attempt, order, is_beside.then_some(pool));
                async move { once.key("orders", order.to_string()).run(work).await.is_ok() }
            };
            AsyncTrial::new(send, async move || {
                let bookings = sqlx::query_scalar::<_, i32>("select bookings from orders where id = $1").bind(order);
                assert_eq!(bookings.fetch_one(&pool).await.unwrap(), 1, "bookings");
            })
        })
        .await;
        assert_eq!(report.is_safe(), !is_beside, "{report}");
        assert_eq!(report.to_string().matches("bookings").count(), usize::from(is_beside), "{report}");
    }
}
