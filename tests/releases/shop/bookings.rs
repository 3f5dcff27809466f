//! The part of the shop that has items and receipts, which came with 0.1.2.

use std::sync::{Mutex, OnceLock};

use http::HeaderMap;
use sqlx::{AssertSqlSafe, SqlitePool};
use tower_idempotency::{Attempt, Receipt, SqliteStore};

use super::text;

pub(super) static POOL: OnceLock<Pool> = OnceLock::new();

pub(super) enum Pool {
    #[cfg(feature = "mysql")]
    MySql(sqlx::MySqlPool),
    #[cfg(feature = "postgres")]
    Postgres(sqlx::PgPool),
    Sqlite(SqlitePool),
}

/// The items and receipts of one run. Each result contains the note of the run that produced it.
pub(super) struct Order<'a> {
    attempt: &'a Attempt,
    note: &'a str,
    /// Redis has no receipts, so steps take their place.
    pool: Option<&'static Pool>,
    options: &'a str,
    results: String,
    /// The names of the work that ran in this attempt.
    ran: Mutex<Vec<&'static str>>,
}

/// Connects to the database of a SQL store, and creates the table that transactions with receipts write to.
pub(super) async fn open(url: &str) -> sqlx::Result<()> {
    macro_rules! with_table {
        ($pool:expr) => {{
            let pool = $pool;
            sqlx::raw_sql("create table if not exists bookings (entry text not null)").execute(&pool).await?;
            pool
        }};
    }
    let pool = match url.split_once(':') {
        #[cfg(feature = "mysql")]
        Some(("mysql", _)) => Pool::MySql(with_table!(sqlx::MySqlPool::connect(url).await?)),
        #[cfg(feature = "postgres")]
        Some(("postgres", _)) => Pool::Postgres(with_table!(sqlx::PgPool::connect(url).await?)),
        Some(("sqlite", file)) => {
            Pool::Sqlite(with_table!(SqlitePool::connect_with(SqliteStore::options(file)).await?))
        }
        _ => return Ok(()),
    };
    POOL.get_or_init(|| pool);
    Ok(())
}

impl<'a> Order<'a> {
    /// Runs the first items and receipts, if the options ask for them.
    pub(super) async fn begin(attempt: &'a Attempt, headers: &'a HeaderMap) -> Option<Self> {
        let options = text(headers, "x-options");
        if !options.contains("items") {
            return None;
        }
        let (note, pool) = (text(headers, "x-note"), POOL.get().filter(|_| options.contains("receipts")));
        let mut order = Self { attempt, note, pool, options, results: String::new(), ran: Mutex::default() };
        if options.contains("resumable") {
            // The receipt carries the first decision, and the record has the second.
            let (price, booking) = (order.decide("price").await, order.book("pay").await);
            let (seat, label) = (order.choose("choice").await, order.item("label").await);
            order.results = format!(", decisions {price} {seat}, receipt {booking}, item {label}");
            return Some(order);
        }
        // A retry has another order and leaves one out, which works only if the record knows them as items.
        let (a, b) = if attempt.is_rerun() {
            let b = order.item("b é").await;
            (order.item("a").await, b)
        } else {
            order.item("gone").await;
            (order.item("a").await, order.item("b é").await)
        };
        let booking = order.book("book").await;
        let seat = attempt.item("row 7", async |_| Ok::<_, ()>(order.book("seat").await)).await.unwrap();
        order.results = format!(", items {a} {b}, receipts {booking} {seat}, stable {}", attempt.stable_key("charge"));
        Some(order)
    }

    /// Returns the report. A run that finishes adds an item and a receipt to those of earlier attempts.
    pub(super) async fn end(self, finishes: bool) -> String {
        if finishes {
            self.item("c").await;
            self.book("confirm").await;
        }
        format!("{}; ran {}", self.results, self.ran.into_inner().unwrap().join(", "))
    }

    async fn decide(&self, name: &'static str) -> String {
        self.attempt.decide(name, async || Ok::<_, ()>(self.run(name))).await.unwrap()
    }

    /// With the option `refusing`, this is a transaction that refuses, and otherwise a decision.
    async fn choose(&self, name: &'static str) -> String {
        if self.pool.is_none() || !self.options.contains("refusing") {
            return self.decide(name).await;
        }
        let refuse = async |_| Ok::<_, ()>(Err::<(), _>(self.run(name)));
        self.attempt.commit_once(name, refuse).await.unwrap().unwrap_err()
    }

    async fn item(&self, name: &'static str) -> String {
        self.attempt.item(name, async |key| Ok::<_, ()>(format!("{} {key}", self.run(name)))).await.unwrap()
    }

    async fn book(&self, name: &'static str) -> String {
        let Some(pool) = self.pool else {
            return self.attempt.step(name, async |_| Ok::<_, ()>(self.run(name))).await.unwrap();
        };
        let entry = format!("{} {name}", self.attempt.key().as_str());
        if self.options.contains("commit-item") {
            return self
                .attempt
                .commit_item(name, |receipt| pool.commit(entry, receipt, self.run(name)))
                .await
                .unwrap();
        }
        self.attempt.commit_once(name, |receipt| pool.commit(entry, receipt, self.run(name))).await.unwrap()
    }

    fn run(&self, name: &'static str) -> String {
        self.ran.lock().unwrap().push(name);
        self.note.to_owned()
    }
}

impl Pool {
    pub(super) async fn commit(&self, entry: String, receipt: Receipt<String>, result: String) -> sqlx::Result<String> {
        macro_rules! commit {
            ($pool:expr, $insert:literal) => {{
                let mut tx = $pool.begin().await?;
                sqlx::query($insert).bind(entry).execute(&mut *tx).await?;
                let statement = receipt.statement(&result);
                sqlx::query(AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(&mut *tx).await?;
                tx.commit().await?;
            }};
        }
        match self {
            #[cfg(feature = "mysql")]
            Self::MySql(pool) => commit!(pool, "insert into bookings values (?)"),
            #[cfg(feature = "postgres")]
            Self::Postgres(pool) => commit!(pool, "insert into bookings values ($1)"),
            Self::Sqlite(pool) => commit!(pool, "insert into bookings values (?)"),
        }
        Ok(result)
    }
}
