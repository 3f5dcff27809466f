//! A shop that commits its own transactions, on each database.

use std::{any::Any, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::response::IntoResponse;
use sqlx::{AssertSqlSafe, Pool, pool::PoolOptions};
use support::{
    calls::{LONG, answer, id},
    sql::{KINDS, Kind, SqlPool, SqlStore, Stored},
};
use tower_idempotency::{
    Attempt, IdempotencyLayer, OnAbandoned, Receipt, Scope, Store,
    store::{Fenced, Lease, ReceiptStatement, Token},
};

pub(super) use crate::request::send;

/// How long a connection, a lock or a call of the store may take on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// A database with a table `charges`, a store, and a plain layer that reruns, for tests of `Attempt::commit_once`.
#[derive(Clone)]
pub(super) struct ReceiptShop {
    pub(super) url: String,
    pub(super) pool: Arc<dyn Driver>,
    pub(super) store: Arc<dyn SqlStore>,
    database: Arc<dyn Any + Send + Sync>,
}

impl ReceiptShop {
    pub(super) async fn each() -> impl Iterator<Item = Self> {
        Self::on_each(KINDS).await
    }

    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(super) async fn servers() -> impl Iterator<Item = Self> {
        Self::on_each(support::sql::SERVERS).await
    }

    /// Returns one for a test to which the database does not matter. It is on SQLite if that feature is on.
    pub(super) async fn any() -> Self {
        Self::on(*KINDS.last().unwrap()).await
    }

    async fn on_each(kinds: &[Kind]) -> impl Iterator<Item = Self> + use<> {
        let mut shops = Vec::new();
        for kind in kinds {
            shops.push(Self::on(*kind).await);
        }
        shops.into_iter().inspect(|shop| println!("on {:?}", shop.pool.kind()))
    }

    pub(super) async fn on(kind: Kind) -> Self {
        let shop = Self::without_receipts(kind).await;
        shop.pool.store().migrate_receipts().await.unwrap();
        shop
    }

    pub(super) async fn without_receipts(kind: Kind) -> Self {
        match kind {
            #[cfg(feature = "mysql")]
            Kind::MySql => {
                let database = support::mysql::Server::shared().database().await;
                Self::create(database.url().to_owned(), database).await
            }
            #[cfg(feature = "postgres")]
            Kind::Postgres => {
                let database = support::postgres::Server::shared().database().await;
                Self::create(database.url().to_owned(), database).await
            }
            #[cfg(feature = "sqlite")]
            Kind::Sqlite => {
                let folder = support::sqlite::Folder::new();
                Self::create(format!("sqlite:{}", folder.file().display()), folder).await
            }
            #[cfg(not(feature = "full"))]
            _ => panic!("the feature for {kind:?} is off"),
        }
    }

    pub(super) async fn create(url: String, database: impl Any + Send + Sync) -> Self {
        let mut shop = Self::open(&url);
        shop.database = Arc::new(database);
        shop.store.migrate().await.unwrap();
        shop.pool.run("create table charges (name varchar(100))").await;
        shop
    }

    pub(super) fn open(url: &str) -> Self {
        fn options<DB: sqlx::Database>() -> PoolOptions<DB> {
            PoolOptions::new().max_connections(4).acquire_timeout(PATIENCE)
        }
        let pool: Arc<dyn Driver> = match url.split_once(':').unwrap() {
            #[cfg(feature = "sqlite")]
            ("sqlite", file) => {
                let file = tower_idempotency::SqliteStore::options(file).busy_timeout(PATIENCE);
                Arc::new(options::<sqlx::Sqlite>().connect_lazy_with(file))
            }
            #[cfg(feature = "mysql")]
            ("mysql", _) => Arc::new(options::<sqlx::MySql>().connect_lazy(url).unwrap()),
            #[cfg(feature = "postgres")]
            ("postgres", _) => Arc::new(options::<sqlx::Postgres>().connect_lazy(url).unwrap()),
            _ => panic!("this build has no store for {url}"),
        };
        Self { url: url.to_owned(), store: pool.store(), pool, database: Arc::new(()) }
    }

    pub(super) fn layer(&self) -> IdempotencyLayer<Arc<dyn SqlStore>> {
        layer(self.store.clone())
    }

    /// Sends a request to a new instance with this handler, and returns the status.
    pub(super) async fn post<F>(
        &self,
        key: &str,
        handler: impl Fn(Self, Attempt) -> F + Clone + Send + Sync + 'static,
    ) -> u16
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        let shop = self.clone();
        send(self.layer(), key, move |attempt| handler(shop.clone(), attempt)).await
    }

    /// Begins a transaction, and inserts a charge.
    pub(super) async fn begin(&self, name: &str) -> sqlx::Result<Box<dyn Transaction>> {
        self.pool.start(format!("begin; insert into charges values ('{name}')")).await
    }

    /// Commits a charge with its receipt, and returns its name.
    pub(super) async fn charge(&self, name: &str, receipt: Receipt<String>) -> sqlx::Result<String> {
        let mut tx = self.begin(name).await?;
        tx.execute(receipt.statement(&name.to_owned())).await?;
        tx.commit().await?;
        Ok(name.to_owned())
    }

    pub(super) async fn charges(&self) -> Vec<String> {
        self.pool.column("select name from charges order by name", 0).await
    }

    /// Returns a statement of the store, always for the same name.
    pub(super) async fn statement(&self, key: &str, token: Token) -> ReceiptStatement {
        assert!(self.store.keeps_receipts().await.unwrap());
        self.store.receipt_statement(&id(key), token, &"ab".repeat(16), &answer(key)).unwrap()
    }

    /// Returns a transaction that lacks only its commit.
    pub(super) async fn prepare(&self, key: &str, token: Token) -> sqlx::Result<Box<dyn Transaction>> {
        let mut tx = self.begin(key).await?;
        tx.execute(self.statement(key, token).await).await?;
        Ok(tx)
    }

    /// Returns an instance whose user may use only the table of records, and the name of that user.
    pub(super) async fn clerk(&self) -> (Self, String) {
        let ((scheme, rest), user) = (self.url.split_once("://").unwrap(), format!("clerk{}", fastrand::u64(..)));
        let account = if scheme == "mysql" { format!("{user}@'127.0.0.1'") } else { user.clone() };
        let grant =
            format!("create user {account}; grant select, insert, update, delete on idempotency_keys to {account}");
        self.pool.run(&grant).await;
        (Self::open(&format!("{scheme}://{user}@{}", rest.split_once('@').unwrap().1)), account)
    }

    pub(super) async fn count_receipts(&self) -> i64 {
        self.pool.number("select count(*) from idempotency_keys_receipts").await
    }

    pub(super) async fn end_lease(&self, key: &str) {
        let token = self.store.lookup(&id(key)).await.unwrap().unwrap().token;
        let ended = self.store.renew(&id(key), token, Lease { term: Duration::ZERO, ..LONG }, None).await;
        assert_eq!(ended.unwrap(), Fenced::Applied);
    }
}

/// Returns a plain layer that has commits, because it does not run requests at most once.
pub(super) fn layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    let layer = IdempotencyLayer::new(store).on_abandoned(OnAbandoned::Rerun);
    layer.scope(|_| Some(Scope::new("tenant"))).lease(10 * PATIENCE).store_timeout(PATIENCE)
}

/// A correct handler. Its charge has the name of the key.
pub(super) async fn charge(shop: ReceiptShop, attempt: Attempt) {
    let key = attempt.key().as_str();
    assert_eq!(attempt.commit_once("charge", |receipt| shop.charge(key, receipt)).await.unwrap(), key);
}

/// The same, but then it claims that it did nothing.
pub(super) async fn charge_and_fail(shop: ReceiptShop, attempt: Attempt) -> http::StatusCode {
    charge(shop, attempt).await;
    http::StatusCode::SERVICE_UNAVAILABLE
}

#[async_trait]
pub(super) trait Driver: SqlPool {
    async fn start(&self, statements: String) -> sqlx::Result<Box<dyn Transaction>>;
    /// Returns a pool like this one with one connection.
    fn single(&self) -> Arc<dyn Driver>;
}

#[async_trait]
pub(super) trait Transaction: Send {
    async fn execute(&mut self, statement: ReceiptStatement) -> sqlx::Result<()>;
    async fn run(&mut self, sql: &str) -> sqlx::Result<()>;
    async fn commit(self: Box<Self>) -> sqlx::Result<()>;
}

macro_rules! driver {
    ($database:ty) => {
        #[async_trait]
        impl Driver for Pool<$database> {
            async fn start(&self, statements: String) -> sqlx::Result<Box<dyn Transaction>> {
                Ok(Box::new(self.begin_with(AssertSqlSafe(statements)).await?))
            }

            fn single(&self) -> Arc<dyn Driver> {
                Arc::new(self.options().clone().max_connections(1).connect_lazy_with((*self.connect_options()).clone()))
            }
        }

        #[async_trait]
        impl Transaction for sqlx::Transaction<'static, $database> {
            async fn execute(&mut self, statement: ReceiptStatement) -> sqlx::Result<()> {
                // Without a name on PostgreSQL, for PgBouncer.
                let query = sqlx::query(AssertSqlSafe(statement.sql)).persistent(<$database>::KIND != Kind::Postgres);
                query.bind(statement.parameter).execute(&mut **self).await.map(drop)
            }

            async fn run(&mut self, sql: &str) -> sqlx::Result<()> {
                sqlx::raw_sql(AssertSqlSafe(sql.to_owned())).execute(&mut **self).await.map(drop)
            }

            async fn commit(self: Box<Self>) -> sqlx::Result<()> {
                (*self).commit().await
            }
        }
    };
}

#[cfg(feature = "mysql")]
driver!(sqlx::MySql);
#[cfg(feature = "postgres")]
driver!(sqlx::Postgres);
#[cfg(feature = "sqlite")]
driver!(sqlx::Sqlite);
