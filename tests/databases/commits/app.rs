//! A shop on each SQL database, whose transactions follow a script.

use std::{any::Any, sync::Arc};

use async_trait::async_trait;
use axum::response::IntoResponse;
use futures_util::future::BoxFuture;
use http::{Extensions, StatusCode};
use sqlx::{AssertSqlSafe, Connection, raw_sql};
use support::{
    calls::id,
    sockets::{PATIENCE, Runs},
    sql::{KINDS, Kind, SqlPool, SqlStore},
};
use tower_idempotency::{Attempt, IdempotencyLayer, KeyStatus, StepError, Store};

pub(super) use crate::request::send;

/// What a transaction returns: the number of its attempt, or a refusal.
pub(super) type Booked = Result<Result<u32, String>, StepError<sqlx::Error>>;

/// A part of a transaction.
#[derive(Debug, Clone)]
pub(super) enum Do {
    /// Inserts a row with this name.
    Insert(&'static str),
    Sql(String),
    /// Counts that the closure has run, which a rollback does not undo.
    Count(Runs),
    /// Runs these parts in a nested transaction of sqlx.
    Nested(Vec<Do>),
    /// Runs these parts up to their first error, which is ignored.
    Try(Vec<Do>),
    /// Drops the `begin` of a nested transaction half way.
    CancelBegin,
    /// Calls an item, and ignores its error.
    Item,
    Refuse,
    Hang,
}

/// A statement that fails on every database.
pub(super) fn fail() -> Do {
    sql("insert into writes values (null)")
}

pub(super) fn sql(text: &str) -> Do {
    Do::Sql(text.to_owned())
}

#[async_trait]
pub(super) trait Driver: SqlPool {
    async fn commit(&self, attempt: &Attempt, name: &str, script: &[Do]) -> Booked;

    /// Runs the script in an ordinary transaction of sqlx.
    async fn transact(&self, attempt: &Attempt, script: &[Do]) -> Booked;
}

macro_rules! driver {
    ($pool:ty: $connection:ty) => {
        const _: () = {
            fn run<'a>(
                tx: &'a mut $connection,
                attempt: &'a Attempt,
                script: &'a [Do],
            ) -> BoxFuture<'a, sqlx::Result<Result<u32, String>>> {
                Box::pin(async move {
                    for part in script {
                        match part {
                            Do::Insert(row) => {
                                raw_sql(AssertSqlSafe(format!("insert into writes values ('{row}')")))
                                    .execute(&mut *tx)
                                    .await?;
                            }
                            Do::Sql(text) => _ = raw_sql(AssertSqlSafe(text.clone())).execute(&mut *tx).await?,
                            Do::Count(runs) => _ = runs.count(),
                            Do::Nested(parts) => {
                                let mut nested = tx.begin().await?;
                                run(&mut nested, attempt, parts).await?.unwrap();
                                nested.commit().await?;
                            }
                            Do::Try(parts) => drop(run(tx, attempt, parts).await),
                            Do::CancelBegin => drop(futures_util::FutureExt::now_or_never(tx.begin())),
                            Do::Item => {
                                let refused = attempt.item("line", |_| run(tx, attempt, &[Do::Insert("line")])).await;
                        assert!(matches!(refused, Err(StepError::Changed(why)) if why.contains("transaction")));
                            }
                            Do::Refuse => return Ok(Err("sold out".to_owned())),
                            Do::Hang => std::future::pending().await,
                        }
                    }
                    Ok(Ok(attempt.number()))
                })
            }

            #[async_trait]
            impl Driver for $pool {
                async fn commit(&self, attempt: &Attempt, name: &str, script: &[Do]) -> Booked {
                    attempt.commit(name, self, async |tx| run(tx, attempt, script).await).await
                }

                async fn transact(&self, attempt: &Attempt, script: &[Do]) -> Booked {
                    let mut tx = self.begin().await.map_err(StepError::Failed)?;
                    let booked = run(&mut tx, attempt, script).await.map_err(StepError::Failed)?;
                    let ended = if booked.is_ok() { tx.commit().await } else { tx.rollback().await };
                    ended.map(|()| booked).map_err(StepError::Failed)
                }
            }
        };
    };
}

#[cfg(feature = "postgres")]
driver!(sqlx::PgPool: sqlx::PgConnection);
#[cfg(feature = "mysql")]
driver!(sqlx::MySqlPool: sqlx::MySqlConnection);
#[cfg(feature = "sqlite")]
driver!(sqlx::SqlitePool: sqlx::SqliteConnection);

/// A database with a table `writes`, a store, and a resumable layer, for tests of `Attempt::commit`.
#[derive(Clone)]
pub(super) struct CommitShop {
    /// It has one connection, so each transaction meets what the one before has left behind.
    pub(super) pool: Arc<dyn Driver>,
    /// A pool of other programs.
    pub(super) other: Arc<dyn Driver>,
    pub(super) store: Arc<dyn SqlStore>,
    _database: Arc<dyn Any + Send + Sync>,
}

impl CommitShop {
    pub(super) async fn each() -> impl Iterator<Item = Self> {
        let shops = Self::without_receipts().await;
        for shop in &shops {
            shop.store.migrate_receipts().await.unwrap();
        }
        shops.into_iter().inspect(|shop| println!("on {:?}", shop.kind()))
    }

    /// Returns one of each kind, and one at a level at which PostgreSQL has another guard.
    pub(super) async fn each_guard() -> impl Iterator<Item = Self> {
        let strict = [
            #[cfg(feature = "postgres")]
            Self::postgres_at("repeatable read").await,
        ];
        Self::each().await.chain(strict.into_iter().inspect(|_| println!("on Postgres, at repeatable read")))
    }

    /// Returns a shop whose transactions have this isolation level by default.
    #[cfg(feature = "postgres")]
    pub(super) async fn postgres_at(level: &str) -> Self {
        let database = support::postgres::schema().await;
        let other = database.pool(4).await;
        let options = (*other.connect_options()).clone().options([("default_transaction_isolation", level)]);
        let pool = other.options().clone().max_connections(1).connect_lazy_with(options);
        Self::with_receipts(pool, other, database).await
    }

    #[cfg(feature = "mysql")]
    pub(super) async fn mysql_at(level: &'static str) -> Self {
        let database = support::mysql::Server::shared().database().await;
        let other = database.pool(4).await;
        let options = other.options().clone().max_connections(1).after_connect(move |connection, _| {
            let set = raw_sql(AssertSqlSafe(format!("set session transaction isolation level {level}")));
            Box::pin(async move { set.execute(connection).await.map(drop) })
        });
        Self::with_receipts(options.connect_lazy(database.url()).unwrap(), other, database).await
    }

    pub(super) async fn with_receipts<P: Driver + 'static>(
        pool: P,
        other: P,
        database: impl Any + Send + Sync,
    ) -> Self {
        let shop = Self::create(pool, other, database).await;
        shop.store.migrate_receipts().await.unwrap();
        shop
    }

    #[cfg(feature = "sqlite")]
    pub(super) async fn sqlite() -> Self {
        let folder = support::sqlite::Folder::new();
        let any = folder.pool().await;
        let single = any.options().clone().max_connections(1).connect_lazy_with((*any.connect_options()).clone());
        Self::create(single, any, folder).await
    }

    pub(super) async fn without_receipts() -> Vec<Self> {
        let mut shops = Vec::with_capacity(KINDS.len());
        #[cfg(feature = "postgres")]
        {
            let database = support::postgres::schema().await;
            shops.push(Self::create(database.pool(1).await, database.pool(4).await, database).await);
        }
        #[cfg(feature = "mysql")]
        {
            let database = support::mysql::Server::shared().database().await;
            shops.push(Self::create(database.pool(1).await, database.pool(4).await, database).await);
        }
        #[cfg(feature = "sqlite")]
        shops.push(Self::sqlite().await);
        shops
    }

    pub(super) async fn create<P: Driver + 'static>(pool: P, other: P, database: impl Any + Send + Sync) -> Self {
        let store = other.store();
        store.migrate().await.unwrap();
        other.run("create table writes (name varchar(30) not null)").await;
        Self { pool: Arc::new(pool), other: Arc::new(other), store, _database: Arc::new(database) }
    }

    pub(super) fn kind(&self) -> Kind {
        self.pool.kind()
    }

    pub(super) fn layer(&self) -> IdempotencyLayer<Arc<dyn SqlStore>> {
        layer(Arc::clone(&self.store))
    }

    /// Sends a request to a handler, and returns the status.
    pub(super) async fn post<F>(
        &self,
        key: &str,
        handler: impl FnOnce(Self, Attempt) -> F + Clone + Send + Sync + 'static,
    ) -> u16
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        let shop = self.clone();
        send(self.layer(), key, move |attempt| handler(shop, attempt)).await
    }

    /// Sends a request whose handler commits this script.
    pub(super) async fn book(&self, key: &str, script: Vec<Do>) -> u16 {
        self.post(key, async move |shop, attempt| respond(shop.pool.commit(&attempt, "book", &script).await)).await
    }

    /// Sends a request whose handler runs these statements in transactional mode, and then responds with this status.
    pub(super) async fn transact(&self, key: &str, statements: &str, status: u16) -> u16 {
        let (pool, statements) = (Arc::clone(&self.pool), statements.to_owned());
        let handler = async move |attempt: Attempt| {
            let mut extensions = Extensions::new();
            extensions.insert(attempt);
            pool.write(&extensions, &statements).await.map(|()| StatusCode::from_u16(status).unwrap())
        };
        let layer = IdempotencyLayer::transactional(Arc::clone(&self.store)).without_purge();
        send(layer.scope(|_| Some("tenant".into())).store_timeout(PATIENCE).lease(10 * PATIENCE), key, handler).await
    }

    /// Commits a script with a new key.
    pub(super) async fn book_anew(&self, script: Vec<Do>) -> u16 {
        self.book(&uuid::Uuid::new_v4().to_string(), script).await
    }

    /// Returns the committed rows and removes them, on the connection of the transactions, so that has to be usable.
    pub(super) async fn take_rows(&self) -> Vec<String> {
        self.pool.run("insert into writes values ('~')").await;
        let mut rows = self.other.column("select name from writes", 0).await;
        rows.sort();
        assert_eq!(rows.pop().as_deref(), Some("~"), "the connection commits each statement again");
        self.other.run("delete from writes").await;
        rows
    }

    pub(super) async fn is_free(&self, key: &str) -> bool {
        matches!(self.layer().status(&id(key)).await.unwrap(), KeyStatus::Unknown)
    }
}

pub(super) fn layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    let layer = IdempotencyLayer::new(store).resumable().without_search().without_purge();
    layer.scope(|_| Some("tenant".into())).store_timeout(PATIENCE).lease(10 * PATIENCE)
}

/// An error type that takes each error of the database for a final refusal.
pub(super) fn respond(booked: Booked) -> StatusCode {
    match booked.inspect_err(|error| println!("{error}")) {
        Ok(Ok(_)) => StatusCode::CREATED,
        Ok(Err(_)) => StatusCode::CONFLICT,
        Err(StepError::Failed(_)) => StatusCode::UNPROCESSABLE_ENTITY,
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) async fn call(attempt: &Attempt, name: &str) -> Result<(), StepError<String>> {
    attempt.step(name, async |_| Ok(())).await
}
