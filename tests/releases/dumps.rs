//! Dumps the database of each durable store, and loads such dumps.

#[cfg(feature = "redis")]
mod redis;
mod sql;

use async_trait::async_trait;
use http::HeaderValue;
use sqlx::SqlitePool;
use support::{sql::SqlPool, sqlite};
use tower_idempotency::{SqliteStore, StoredResponse};

/// The stores whose features are on. SQLite is always one of them.
pub(super) const STORES: &[&str] = &[
    #[cfg(feature = "mysql")]
    "mysql",
    #[cfg(feature = "postgres")]
    "postgres",
    #[cfg(feature = "redis")]
    "redis",
    "sqlite",
];

/// The database of one test.
pub(super) struct Database(Box<dyn Backend>);

/// What differs between the stores. [`Database`] describes the methods.
#[async_trait]
trait Backend: Send + Sync {
    fn url(&self) -> String;
    fn dump(&self) -> String;
    async fn load(&self, dump: &str);
    async fn records(&self) -> Vec<String>;
    async fn sql(&self) -> Option<Box<dyn SqlPool>>;
}

impl Database {
    /// A test that fails has printed on which store it was.
    pub(super) async fn empty(store: &str) -> Self {
        println!("on {store}");
        Self(match store {
            #[cfg(feature = "mysql")]
            "mysql" => Box::new(support::mysql::Server::shared().database().await),
            #[cfg(feature = "postgres")]
            "postgres" => Box::new(support::postgres::Server::shared().database().await),
            #[cfg(feature = "redis")]
            "redis" => Box::new(redis::Database::new()),
            "sqlite" => Box::new(sqlite::Folder::new()),
            _ => panic!("the feature {store} is off"),
        })
    }

    /// Loads a dump, and moves the times of each record as if it had just been written, so that none has expired.
    pub(super) async fn load(store: &str, dump: &str) -> Self {
        let database = Self::empty(store).await;
        database.0.load(dump).await;
        database
    }

    pub(super) fn url(&self) -> String {
        self.0.url()
    }

    /// Returns the SQL from the database's own tool. For Redis, a line has a key, its time to live and its value.
    pub(super) fn dump(&self) -> String {
        self.0.dump()
    }

    /// Returns the stored bytes of each record in sorted lines, without times and the random token.
    pub(super) async fn records(&self) -> Vec<String> {
        let mut lines = self.0.records().await;
        lines.sort();
        lines
    }

    /// Returns what the shop's own transactions have committed, sorted. Redis has no such transactions.
    pub(super) async fn bookings(&self) -> Option<Vec<String>> {
        let mut entries = self.0.sql().await?.column("select entry from bookings", 0).await;
        entries.sort();
        Some(entries)
    }

    pub(super) async fn pool(&self) -> Box<dyn SqlPool> {
        self.0.sql().await.expect("the store is a SQL database")
    }

    pub(super) async fn sqlite_pool(&self) -> SqlitePool {
        let options = SqliteStore::options(self.url().strip_prefix("sqlite:").expect("the store is SQLite"));
        SqlitePool::connect_with(options.busy_timeout(sqlite::PATIENCE)).await.unwrap()
    }
}

pub(super) fn sql_stores() -> impl Iterator<Item = &'static str> {
    STORES.iter().copied().filter(|store| *store != "redis")
}

/// Removes the times at which steps began, and the hash of the random token, from a step list, which ends the bytes.
fn without_times(bytes: &[u8]) -> Vec<u8> {
    const FIRST_NAME_AT: usize = 22;
    let Some(name) = bytes.windows(13).position(|name| name == b"steps-version") else { return bytes.to_vec() };
    let (before, steps) = bytes.split_at(name - FIRST_NAME_AT);
    let steps = StoredResponse::from_encoded(steps.to_vec()).unwrap();
    if steps.is_sealed() {
        return bytes.to_vec();
    }
    let mut steps = steps.to_response().unwrap();
    if let Some(notes) = steps.headers_mut().get_mut("steps-notes") {
        *notes = HeaderValue::try_from(notes.to_str().unwrap().replace(char::is_numeric, "")).unwrap();
    }
    if let Some(mark) = steps.headers_mut().get_mut("steps-end") {
        *mark = HeaderValue::try_from(mark.to_str().unwrap().replace(|it: char| it.is_ascii_hexdigit(), "0")).unwrap();
    }
    [before, StoredResponse::of(&steps).as_encoded()].concat()
}
