//! Dumps the database of each durable store, and loads such dumps.

#[cfg(feature = "redis")]
mod redis;
mod sql;

use async_trait::async_trait;
use sqlx::SqlitePool;
use support::{sql::SqlPool, sqlite};
use tower_idempotency::SqliteStore;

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

/// Removes from a record what an older release does not write.
pub(super) type Adjust = fn(&[u8]) -> Vec<u8>;

/// The database of one test.
pub(super) struct Database(Box<dyn Backend>);

/// What differs between the stores. [`Database`] describes the methods.
#[async_trait]
trait Backend: Send + Sync {
    fn url(&self) -> String;
    fn dump(&self) -> String;
    async fn load(&self, dump: &str);
    async fn records(&self, adjust: Adjust) -> Vec<String>;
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
    pub(super) async fn records(&self, adjust: Adjust) -> Vec<String> {
        let mut lines = self.0.records(adjust).await;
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
