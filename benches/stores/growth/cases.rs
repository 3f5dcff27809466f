//! The features whose growth is measured: what a client sends, and what its handler does.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use sqlx::{AssertSqlSafe, query};
use tokio::time::sleep;
use tower_idempotency::{
    Attempt, MemoryStore, MySqlStore, Once, PostgresStore, Receipt, RedisStore, SqliteStore, Store,
};
use uuid::Uuid;

use crate::{Outcome, sql};

pub const CASES: [Case; 19] = [
    Case::new("a JSON request of # KB", 20, Feature::Json),
    Case::new("a form of # fields", 100, Feature::Form),
    Case::new("an upload of # KB", 150, Feature::Upload),
    Case::new("# cookies", 10, Feature::Cookies),
    Case::new("a response of # KB, and its replay", 50, Feature::Response),
    Case::MANY_KEYS,
    Case::new("# waiting duplicates", 20, Feature::Duplicates),
    Case::new("a step with a result of # KB", 10, Feature::LargeStep),
    Case::new("# steps", 10, Feature::Steps),
    Case::new("# nested jobs", 10, Feature::NestedJobs),
    Case::new("# items, 1 at a time", 99, Feature::Items { at_once: 1, bytes: 36 }),
    Case::new("# items of 1 KB, 1 at a time", 99, Feature::Items { at_once: 1, bytes: 1000 }),
    Case::new("# items, 16 at a time", 99, Feature::Items { at_once: 16, bytes: 36 }),
    Case::new("# items, all at once", 99, Feature::Items { at_once: usize::MAX, bytes: 36 }),
    Case::new("# failing items in a step", 99, Feature::FailingItems),
    Case::new("# commits, 1 at a time", 99, Feature::Commits { at_once: 1, decides: false }),
    Case::new("# commits, 16 at a time", 99, Feature::Commits { at_once: 16, decides: false }),
    Case::new("a decision, # commits, 1 at a time", 99, Feature::Commits { at_once: 1, decides: true }),
    Case::new("a decision, # commits, 16 at a time", 99, Feature::Commits { at_once: 16, decides: true }),
];

pub struct Case {
    name: &'static str,
    /// The usual size.
    pub size: usize,
    pub feature: Feature,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Json,
    Form,
    Upload,
    Cookies,
    Response,
    Keys,
    Duplicates,
    LargeStep,
    Steps,
    NestedJobs,
    Items { at_once: usize, bytes: usize },
    FailingItems,
    Commits { at_once: usize, decides: bool },
}

/// What a request has besides its key.
#[derive(Clone)]
pub struct Content {
    pub header: (&'static str, String),
    pub body: String,
}

#[derive(Clone)]
pub struct Shop {
    pub store: Arc<dyn Store>,
    nested: Once,
    /// Inserts a receipt, on a SQL store.
    book: Option<Book>,
}

type Book = Arc<dyn Fn(Receipt<()>) -> BoxFuture<'static, sqlx::Result<()>> + Send + Sync>;

impl Case {
    pub const MANY_KEYS: Self = Self::new("# keys", 100, Feature::Keys);

    const fn new(name: &'static str, size: usize, feature: Feature) -> Self {
        Self { name, size, feature }
    }

    pub fn name(&self, size: usize) -> String {
        self.name.replace('#', &size.to_string())
    }
}

impl Feature {
    pub fn needs_http(self) -> bool {
        matches!(self, Self::Json | Self::Form | Self::Upload | Self::Cookies)
    }

    pub fn has_steps(self) -> bool {
        !self.needs_http() && !matches!(self, Self::Response | Self::Keys | Self::Duplicates)
    }

    /// Returns the keys to send, in batches. The calls of one batch run concurrently.
    pub fn keys(self, size: usize) -> Vec<Vec<String>> {
        match self {
            Self::Response => vec![vec![id()]; 2],
            Self::Keys => (0..size / 20).map(|_| ids(20)).collect(),
            Self::Duplicates => vec![vec![id(); size]],
            _ => vec![vec![id()]],
        }
    }

    pub fn content(self, size: usize) -> Content {
        // In descending order, so that they have to be sorted.
        let list =
            |count: usize, item: fn(usize) -> String, comma| Vec::from_iter((0..count).rev().map(item)).join(comma);
        let typed = |media_type: &str, body| Content { header: ("content-type", media_type.to_owned()), body };
        match self {
            Self::Json => {
                let lines = list(size * 25, |line| format!(r#""sku-{line:06}":{{"units":2,"price":9.99}}"#), ",");
                typed("application/json", format!("{{{lines}}}"))
            }
            Self::Form => typed("application/x-www-form-urlencoded", list(size, |at| format!("f{at}=a+b"), "&")),
            Self::Upload => {
                typed("multipart/form-data; boundary=b", format!("--b\r\n\r\n{}\r\n--b--", "-x".repeat(size * 500)))
            }
            Self::Cookies => Content { header: ("cookie", list(size, |at| format!("c{at}=1"), "; ")), body: id() },
            _ => typed("application/json", "{}".to_owned()),
        }
    }
}

impl Shop {
    pub async fn open(url: &str) -> Outcome<Self> {
        macro_rules! on {
            ($module:ident, $store:ident, $url:expr) => {{
                let pool = sql::$module::pool($url, sql::DEFAULT_POOL, false).await?;
                let store = $store::new(pool.clone());
                store.migrate_receipts().await?;
                let book: Book = Arc::new(move |receipt| {
                    let (statement, pool) = (receipt.statement(&()), pool.clone());
                    let insert = query(AssertSqlSafe(statement.sql)).bind(statement.parameter);
                    Box::pin(async move { insert.execute(&pool).await.map(drop) })
                });
                (Arc::new(store), Some(book))
            }};
        }
        let (store, book): (Arc<dyn Store>, _) = match url.split_once(':') {
            Some(("memory", _)) => (Arc::new(MemoryStore::new().max_records(4_000_000)), None),
            Some(("sqlite", file)) => on!(sqlite, SqliteStore, file),
            Some(("postgres", _)) => on!(postgres, PostgresStore, url),
            Some(("mysql", _)) => on!(mysql, MySqlStore, url),
            _ => (Arc::new(RedisStore::connect(url).await?), None),
        };
        Ok(Self { nested: Once::new(store.clone()).without_purge(), store, book })
    }

    pub fn supports(&self, case: &Case) -> bool {
        self.book.is_some() || !matches!(case.feature, Feature::Commits { .. })
    }

    /// Does the work of a handler, and returns its response.
    pub async fn handle(self, attempt: Attempt, feature: Feature, size: usize) -> Outcome<String> {
        let attempt = &attempt;
        let text = |bytes| async move { Ok::<_, String>("x".repeat(bytes)) };
        match feature {
            Feature::Response => return Ok("x".repeat(size * 1000)),
            Feature::Duplicates => sleep(Duration::from_millis(200)).await,
            Feature::LargeStep => drop(attempt.step("report", |_| text(size * 1000)).await?),
            Feature::Steps => {
                for number in 0..size {
                    attempt.step(&format!("step {number}"), |_| text(36)).await?;
                }
            }
            Feature::NestedJobs => {
                for key in ids(size) {
                    self.nested.key("payouts", key).run(move |_| text(36)).await?;
                }
            }
            Feature::Items { at_once, bytes } => {
                let item = |name: String| async move { attempt.item(&name, |_| text(bytes)).await.map(drop) };
                stream::iter(ids(size)).map(Ok).try_for_each_concurrent(at_once, item).await?;
            }
            Feature::FailingItems => {
                let refunds = |_| async move {
                    for name in ids(size) {
                        let _ = attempt.item(&name, |_| async { Err::<(), _>("timeout") }).await;
                    }
                    Err::<(), _>("the gateway is down".to_owned())
                };
                attempt.step("refunds", refunds).await?;
            }
            Feature::Commits { at_once, decides } => {
                let list = || async move { Ok::<_, String>(ids(size)) };
                let names = if decides { attempt.decide("lines", list).await? } else { ids(size) };
                let book = self.book.as_deref().ok_or("the store has no receipts")?;
                let commit = |name: String| async move { attempt.commit_item(&name, book).await };
                stream::iter(names).map(Ok).try_for_each_concurrent(at_once, commit).await?;
            }
            Feature::Json | Feature::Form | Feature::Upload | Feature::Cookies | Feature::Keys => {}
        }
        Ok(id())
    }
}

fn id() -> String {
    Uuid::new_v4().to_string()
}

fn ids(count: usize) -> Vec<String> {
    (0..count).map(|_| id()).collect()
}
