//! The helper of `docs/resumable_route.md` on a SQLite pool of sqlx 0.8, in a file that the store shares.

use std::{env, fs, path::PathBuf, time::Duration};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::StatusCode,
    routing::post,
};
use futures_util::future::join_all;
use serde::{Serialize, de::DeserializeOwned};
use sqlx::{Executor, SqliteConnection, SqlitePool, sqlite::SqliteConnectOptions};
use sqlx_0_8 as sqlx;
use tower::ServiceExt;
use tower_idempotency::{
    Attempt, IdempotencyLayer, SqliteStore, StepError, Store,
    testing::crash::{self, AsyncTrial},
};
use uuid::Uuid;

/// Replaces the default timeouts, which a busy machine could exceed.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct ApiError(sqlx::Error);

impl From<sqlx::Error> for ApiError {
    fn from(error: sqlx::Error) -> Self {
        Self(error)
    }
}

include!("helper.rs");

/// A database with the table `orders`.
#[derive(Clone)]
struct File(PathBuf);

impl File {
    async fn create_in(folder: &Folder) -> Self {
        let file = Self(folder.0.join(Uuid::new_v4().to_string()));
        file.pool().execute("create table orders (number integer not null)").await.unwrap();
        file
    }

    fn pool(&self) -> SqlitePool {
        let options = SqliteConnectOptions::new().filename(&self.0).create_if_missing(true);
        SqlitePool::connect_lazy_with(options.busy_timeout(PATIENCE))
    }

    async fn store(&self) -> SqliteStore {
        let store = SqliteStore::open(&self.0).await.unwrap().lock_time(PATIENCE);
        store.migrate_receipts().await.unwrap();
        store
    }

    async fn orders(&self) -> Vec<i64> {
        sqlx::query_scalar("select number from orders order by number").fetch_all(&self.pool()).await.unwrap()
    }
}

/// A temporary folder, which is removed when it is dropped.
struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        let path = env::temp_dir().join(format!("shop-{}", Uuid::new_v4()));
        fs::create_dir(&path).unwrap();
        Self(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Reads before it writes, so it needs `begin immediate`.
async fn insert_order(tx: &mut SqliteConnection) -> Result<i64, ApiError> {
    let number = sqlx::query_scalar("select count(*) + 1 from orders").fetch_one(&mut *tx).await?;
    sqlx::query("insert into orders values (?)").bind(number).execute(tx).await?;
    Ok(number)
}

async fn create_order(attempt: Attempt, State(pool): State<SqlitePool>) -> Result<String, (StatusCode, String)> {
    let number = transaction(&attempt, "transaction", &pool, async |tx| insert_order(tx).await).await;
    number.map(|number| number.to_string()).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.0.to_string()))
}

fn app(pool: SqlitePool, store: impl Store) -> Router {
    let layer = IdempotencyLayer::new(store).resumable().scope(|_| Some("user/7".into())).store_timeout(PATIENCE);
    Router::new().route("/", post(create_order)).route_layer(layer).with_state(pool)
}

async fn order(app: &Router, key: i64) -> (StatusCode, String) {
    let request = Request::post("/").header("idempotency-key", key).body(Body::empty()).unwrap();
    let (head, body) = app.clone().oneshot(request).await.unwrap().into_parts();
    (head.status, String::from_utf8(to_bytes(body, 10_000).await.unwrap().into()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_and_their_duplicates_write_once_for_each_key() {
    let folder = Folder::new();
    let file = File::create_in(&folder).await;
    let app = app(file.pool(), file.store().await);
    let keys = Vec::from_iter(1..=20);

    for (status, body) in join_all(keys.repeat(3).into_iter().map(|key| order(&app, key))).await {
        assert!(matches!(status, StatusCode::OK | StatusCode::CONFLICT), "{status}: {body}");
    }
    assert_eq!(file.orders().await, keys);
}

#[tokio::test]
async fn no_crash_repeats_or_loses_a_write() {
    let folder = Folder::new();
    let report = crash::test_async(async |process| {
        let file = File::create_in(&folder).await;
        let for_check = file.clone();
        // Opened outside of the process, because its migration would multiply the crash points.
        let store = file.store().await;
        let send = move || {
            let file = file.clone();
            let store = process.watch(store.clone());
            async move { order(&app(file.pool(), store), 1).await == (StatusCode::OK, "1".into()) }
        };
        AsyncTrial::new(send, async move || assert_eq!(for_check.orders().await, [1]))
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}

#[test]
fn the_helper_differs_from_the_page_only_in_its_types_and_its_begin() {
    let (_, helper) = include_str!("helper.rs").split_once("\n\n").unwrap();
    let for_postgres = helper.replace("Sqlite", "Pg").replace(r#"begin_with("begin immediate")"#, "begin()");
    assert!(include_str!("../../../docs/resumable_route.md").contains(&for_postgres));
}
