//! A store in PostgreSQL: one table, shared by any number of instances.
//!
//! Session settings do not decide where the records are. The store looks up the schema of its table once, and names it
//! in every statement. In a handler's transaction, the completion runs under the store's role. The commit then runs
//! under the handler's role, search path and lock timeout. A session that cannot write is closed, for example because
//! its server was demoted or its role lacks the right. If the store gives up on a statement, its next connection ends
//! that statement on the server.

use std::{fmt, sync::Arc, time::Duration};

use sqlx::{PgPool, Postgres, postgres::PgConnectOptions};

use crate::store::{
    StoreError,
    batch::Batcher,
    sql::{
        InvalidIdentifier, SqlTransaction, TABLE,
        connections::{Connections, DEFAULT_LIMIT},
        identifier,
        receipts::try_reading,
        server::{Isolation, open_pool},
    },
    url::Address,
};

mod adapter;
mod forgetting;
mod function;
mod pooler;
mod protocol;
mod receipts;
mod repair;
mod schema;
mod session;
mod statements;
mod transaction;

use protocol::Protocol;
use session::Table;

/// The transaction of a guarded run under [`PostgresStore`].
///
/// ```
/// # #[cfg(feature = "axum")] {
/// use axum::http::StatusCode;
/// use tower_idempotency::{PostgresTransaction, TransactionError};
///
/// async fn create_charge(transaction: PostgresTransaction, body: String) -> Result<(StatusCode, String), TransactionError> {
///     let mut tx = transaction.begin().await?;
///     sqlx::query("insert into charges (what) values ($1)").bind(&body).execute(&mut *tx).await?;
///     Ok((StatusCode::CREATED, body))
/// }
/// # let _: axum::Router = axum::Router::new().route("/", axum::routing::post(create_charge));
/// # }
/// ```
pub type PostgresTransaction = SqlTransaction<Postgres>;

/// Stores records in a table of PostgreSQL 12 or newer, so the promises of this crate hold across processes and
/// crashes.
///
/// Create one store for your application and clone it. Clones share the pool and the batches.
///
/// ```no_run
/// use axum::{Router, http::StatusCode, routing::post};
/// use sqlx::postgres::PgPoolOptions;
/// use tower_idempotency::{IdempotencyLayer, PostgresStore};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let pool = PgPoolOptions::new().max_connections(10).connect("postgres://localhost/shop").await?;
/// let store = PostgresStore::new(pool);
/// store.migrate().await?;
///
/// let app: Router = Router::new()
///     .route("/v1/charges", post(async || StatusCode::CREATED))
///     .route_layer(IdempotencyLayer::new(store));
/// # Ok(())
/// # }
/// ```
///
/// # Batches
///
/// While writes to the store are under way, further writes of the same kind collect and travel together in the next
/// statement. An idle store sends each write at once.
///
/// If another transaction holds the row of a write, that write waits outside of the batches, on at most one more
/// connection for each kind. At most 4,096 writes of a kind wait. Further writes wait for room, and a request that
/// waits longer than the layer's [`store_timeout`](crate::IdempotencyLayer::store_timeout) is refused with 503.
///
/// # Operators
///
/// You can query the table. Its readable columns are `scope`, `idempotency_key`, `status` (`STARTED` or `COMPLETED`),
/// `attempt`, `response_status`, `created_at`, `updated_at`, `lease_until` and `expires_at`. In a scope, a NUL or a
/// backslash is escaped with a backslash. A scope longer than 512 bytes is stored as its SHA-256 digest.
///
/// # Connections
///
/// The stores on one pool share up to five [connections of their own](Self::own_connections), with the options of that
/// pool. So handlers that hold all connections of the pool keep their keys. If the server allows no more connections, the
/// stores use the pool. Their connections are replaced when one of them fails or the pool gets new connect options, and
/// close with the pool or the last store.
///
/// The store sends prepared statements, as sqlx does for your own queries. Behind PgBouncer in transaction mode, set
/// `max_prepared_statements` there (from 1.21 on). With an older one, use session mode, or see
/// [`without_prepared_statements`](Self::without_prepared_statements). The store works with any session settings.
///
/// # After a crash of the server
///
/// Every acknowledged write survives. If `synchronous_commit` is off, the store turns it on for its own transactions
/// and for those of guarded handlers. Otherwise the server could forget a charge whose response was already sent. With
/// `fsync` off, the server can still forget it.
///
/// Leases depend on the server's wall clock. If the clock jumps, leases end early or late by the same amount.
///
/// # Settings
///
/// ```no_run
/// use std::time::Duration;
///
/// use sqlx::postgres::PgPoolOptions;
/// use tower_idempotency::{Isolation, PostgresStore};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let pool = PgPoolOptions::new().max_connections(20).connect("postgres://localhost/shop").await?;
/// let store = PostgresStore::new(pool)
///     .schema("payments")?
///     .table("request_keys")?
///     .own_connections(3)
///     .purge_time(Duration::from_millis(200))
///     .statement_time(Duration::from_secs(2))
///     .isolation(Isolation::ReadCommitted);
/// // The table was created by your own migration, with the statements that `store.ddl()` returns.
/// store.check().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct PostgresStore {
    table: Table,
    purge_time: Duration,
    writes: Arc<Batcher<Table>>,
}

impl PostgresStore {
    /// Stores records in the table `idempotency_keys` on the search path. Create the table with
    /// [`migrate`](Self::migrate). This opens no connection.
    #[must_use]
    pub fn new(pool: PgPool) -> Self {
        let table = Table {
            schema: None,
            table: TABLE.to_owned(),
            protocol: Protocol::Prepared,
            statement_time: Duration::from_secs(5),
            hides_values: false,
            resolved: Arc::default(),
            timed_out: Arc::default(),
            purge_cursor: Arc::default(),
            connections: Connections::shared(&pool, DEFAULT_LIMIT),
            begin: "start transaction".to_owned(),
            takes_roles: Arc::default(),
            restore_writes: Arc::default(),
            transaction_pool: Connections::shared(&pool, 0),
        };
        Self { writes: Arc::new(Batcher::new(table.clone())), table, purge_time: Duration::from_secs(1) }
    }

    /// Connects to a URL such as `postgres://shop@db/shop?sslmode=verify-full`, for applications without a pool of this
    /// version of sqlx. TLS needs the feature `tls-rustls`. This creates no table.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, or if the server cannot be reached or refuses the connection.
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        let store = Self::new(open_pool(Self::options(url)?).await?);
        if store.table.loses_statements().await? {
            tracing::warn!(
                target: "tower_idempotency",
                "the pooler does not keep prepared statements, so the store sends text, which the server may log"
            );
            return Ok(store.without_prepared_statements());
        }
        Ok(store)
    }

    /// Reads a URL as [`connect`](Self::connect) does, for a pool of your own.
    ///
    /// It accepts the URLs of hosting providers, JDBC and Prisma. One that asks for TLS in any spelling, such as `ssl=true`,
    /// requires TLS, whereas sqlx would ignore that parameter. What sqlx cannot do is logged as a warning.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid. The error quotes nothing of it.
    pub fn options(url: &str) -> Result<PgConnectOptions, StoreError> {
        Address::options(url)
    }

    /// Keeps keys and responses out of the text of statements, which the server shows in its slow log and its list of
    /// sessions. Default: the commit of a handler's transaction contains them.
    ///
    /// That commit then takes one more round trip. Set `log_parameter_max_length = 0`, or the server logs parameters too.
    #[must_use]
    pub fn hide_values(self) -> Self {
        self.change(|own| own.hides_values = true)
    }

    /// Sets the name of the table. Default: `idempotency_keys`.
    ///
    /// # Errors
    ///
    /// [`InvalidIdentifier`] if the name needs quotes or is longer than 48 bytes.
    pub fn table(self, name: &str) -> Result<Self, InvalidIdentifier> {
        let table = identifier(name)?;
        Ok(self.change(|own| own.table = table))
    }

    /// Sets the schema of the table. Default: the first schema on the search path that has the table when the store
    /// first looks for it. Later changes of the search path have no effect.
    ///
    /// # Errors
    ///
    /// [`InvalidIdentifier`] if the name needs quotes or is longer than 48 bytes.
    pub fn schema(self, name: &str) -> Result<Self, InvalidIdentifier> {
        let schema = identifier(name)?;
        Ok(self.change(|own| own.schema = Some(schema)))
    }

    /// Sends each statement as text in a single message, for poolers without prepared statements, such as PgBouncer
    /// before 1.21 in transaction mode. Default: prepared statements, which are faster.
    ///
    /// This protects only the store's statements, so **give such a pool to the store alone**. sqlx prepares your own
    /// queries in one round trip and runs them in another, even with `statement_cache_capacity(0)`. In between, the pooler
    /// may switch connections, and your values then run with another client's statement.
    ///
    /// The texts contain scopes, keys and responses as hexadecimal digits. They do not reach the log of sqlx, but the
    /// server may log them.
    #[must_use]
    pub fn without_prepared_statements(self) -> Self {
        self.change(|own| own.protocol = Protocol::Text)
    }

    /// Sets how many connections the store may open beside those of the pool, from 0 to 1,000. Default: 5.
    ///
    /// Stores with the same pool and number share these connections. One of them is only for renewals, so with 1, all
    /// other calls use the pool. With 0, renewals do too, and **handlers that hold all connections of the pool for a whole
    /// lease lose their keys**.
    ///
    /// # Panics
    ///
    /// Panics if the number is above 1,000.
    #[must_use]
    #[track_caller]
    pub fn own_connections(self, limit: u32) -> Self {
        let connections = Connections::shared(&self.table.connections.application, limit);
        self.change(|own| own.connections = connections)
    }

    /// Sets the time limit for the statement of a batch. If it takes longer, its connection is closed. Default: 5 s.
    /// Long responses get one more second per MiB.
    ///
    /// This is also how long a call waits for a connection that went silent, so keep it below a third of the lease. A
    /// renewal waits for an eighth of its lease at most, but at least 500 ms, and is then sent on a new connection.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn statement_time(self, longest: Duration) -> Self {
        assert!(!longest.is_zero(), "the statement time must be above zero");
        self.change(|own| own.statement_time = longest)
    }

    /// Sets the time limit for one batch of a purge, from 1 ms to 1 h. If a batch takes longer, the server stops it,
    /// and a smaller one follows. Default: 1 s.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 1 ms or above 1 h.
    #[must_use]
    #[track_caller]
    pub fn purge_time(mut self, longest: Duration) -> Self {
        let bounds = Duration::from_millis(1)..=Duration::from_secs(60 * 60);
        assert!(bounds.contains(&longest), "the purge time must be from 1 ms to 1 h, not {longest:?}");
        self.purge_time = longest;
        self
    }

    /// Sets the isolation level for the transactions of handlers. Default: that of the database, which is read
    /// committed unless you changed it.
    ///
    /// Above read committed, a handler that runs longer than a third of its lease cannot commit, because the renewal of
    /// the lease changes the record after the snapshot of the transaction. The client gets 503, and a retry runs again.
    #[must_use]
    pub fn isolation(mut self, level: Isolation) -> Self {
        self.table.begin = format!("begin isolation level {}", level.name());
        self
    }

    /// Creates the table and its index if they do not exist. Any number of instances can do this at the same time.
    /// It also adds the keys and indexes that a swapped or restored table has lost, while writes go on.
    ///
    /// If the role owns the table and may do so, this also creates the function `{table}_complete_1`. It saves a round
    /// trip in transactional mode, and everything works without it.
    ///
    /// # Errors
    ///
    /// Fails if the database does, if the role may not create a table, or if a table with this name belongs to another
    /// application or has a newer format.
    pub async fn migrate(&self) -> Result<(), StoreError> {
        self.table.migrate().await?;
        self.table.repair(false).await
    }

    /// Returns the statements that create the table and its index, for your own migrations. You can run them
    /// repeatedly. Omit `create schema` if the role may not create schemas, because PostgreSQL then refuses it even if
    /// the schema exists.
    #[must_use]
    pub fn ddl(&self) -> String {
        self.table.ddl()
    }

    /// Checks the format of the table, and that the store can claim, renew, complete and purge. It sends these statements
    /// in a transaction that it rolls back. Call it when your application starts, to get a clear error early.
    ///
    /// # Errors
    ///
    /// Fails if the server does, or if the table is missing, belongs to another application or has a newer format.
    /// Also fails if a statement is refused. The store needs the rights `select`, `insert`, `update` and `delete` on
    /// its table, and the error names the missing one. If there is a table of receipts, it needs `select` on that.
    /// It also fails behind a pooler that would lose the prepared statements of the store.
    pub async fn check(&self) -> Result<(), StoreError> {
        self.table.resolve().await?;
        if self.table.protocol == Protocol::Prepared && self.table.loses_statements().await? {
            return Err(StoreError::unavailable(pooler::CURE));
        }
        self.table.check().await?;
        self.table.check_foreign_keys().await?;
        try_reading(self).await
    }

    pub(crate) fn with_transaction_pool(mut self, pool: &PgPool) -> Self {
        self.table.transaction_pool = Connections::shared(pool, 0);
        self.table.takes_roles = Arc::default();
        self.table.restore_writes = Arc::default();
        self
    }

    fn change(mut self, change: impl FnOnce(&mut Table)) -> Self {
        change(&mut self.table);
        self.table.resolved = Arc::default();
        self.writes = Arc::new(Batcher::new(self.table.clone()));
        self
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresStore")
            .field("table", &self.table.name())
            .field("protocol", &self.table.protocol)
            .finish_non_exhaustive()
    }
}
