//! What the stores on database servers share: sessions, isolation levels, and read-only servers.

use std::{
    fmt,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
};

use sqlx::{AssertSqlSafe, Connection, Database, Error, Pool, Transaction, pool::PoolConnection};
use tokio::{
    task::{JoinSet, spawn},
    time::sleep,
};

#[cfg(feature = "mysql")]
use super::mysql_number;
use super::{COLUMNS, FORMAT, code, refused};
use crate::{store::StoreError, task::to_end};

/// An isolation level that PostgreSQL, MySQL and MariaDB all support.
///
/// ```
/// # #[cfg(feature = "postgres")] {
/// use sqlx::PgPool;
/// use tower_idempotency::{Isolation, PostgresStore};
///
/// fn store(pool: PgPool) -> PostgresStore {
///     // For handlers that read a balance and write it back:
///     PostgresStore::new(pool).isolation(Isolation::Serializable)
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement sees everything that was committed before it.
    ReadCommitted,
    /// All statements see what was committed before the first one.
    RepeatableRead,
    /// Transactions behave as if they ran one after the other.
    Serializable,
}

impl Isolation {
    /// Returns the SQL name of the level.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::ReadCommitted => "read committed",
            Self::RepeatableRead => "repeatable read",
            Self::Serializable => "serializable",
        }
    }
}

/// How often a statement is tried if it meets serialization failures, deadlocks, or rows that appear and disappear.
pub(crate) const MAX_TRIES: u32 = 5;

/// The pause before the second try. Each further pause is longer by this amount.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The error message for statements that took too long.
pub(crate) const TIMED_OUT: &str = "the database did not respond in time";

/// The maximum number of connections of a store. It usually uses two or three.
const OWN: u32 = 5;

/// How long a connection may take to open.
const LONGEST: Duration = Duration::from_secs(5);

/// How long a store waits for a connection of its own. After that, it also waits for one of the application.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);

/// The connections of a store.
///
/// They have the settings of the application's pool, but are not in it. Otherwise handlers could hold all connections, for
/// example while a table is locked. Then the store could not renew their leases, and other instances would run their
/// requests too.
pub(crate) struct Connections<DB: Database> {
    application: Pool<DB>,
    /// Opened on first use, because a pool needs a runtime.
    own: Mutex<Option<Own<DB>>>,
}

struct Own<DB: Database> {
    pool: Pool<DB>,
    options: Arc<<DB::Connection as Connection>::Options>,
    /// Closes the pool together with that of the application.
    _closing: JoinSet<()>,
}

impl<DB: Database> Connections<DB> {
    pub(crate) fn new(application: Pool<DB>) -> Self {
        Self { application, own: Mutex::default() }
    }

    fn pool(&self) -> Pool<DB> {
        let options = self.application.connect_options();
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let own = own.get_or_insert_with(|| {
            let pool = self.application.options().clone().min_connections(0).max_connections(OWN);
            let pool = pool.acquire_timeout(LONGEST).test_before_acquire(false);
            let pool = pool.connect_lazy_with((*options).clone());
            let (closed, closing) = (self.application.close_event(), pool.clone());
            let mut task = JoinSet::new();
            task.spawn(async move {
                closed.await;
                closing.close().await;
            });
            Own { pool, options: Arc::clone(&options), _closing: task }
        });
        if !Arc::ptr_eq(&own.options, &options) {
            // The application has changed its password, for example.
            own.pool.set_connect_options((*options).clone());
            own.options = options;
        }
        own.pool.clone()
    }

    /// Takes a connection that may have broken while it was idle. This saves a round trip, and batches that meet a broken
    /// connection are sent again.
    ///
    /// If the application's pools use up all connections that the server allows, this takes one of them.
    pub(crate) async fn acquire_untested(&self) -> Result<PoolConnection<DB>, Error> {
        if self.application.is_closed() {
            return Err(Error::PoolClosed);
        }
        let own = self.pool();
        // If the other one comes first, this continues, so there is a connection for the next call.
        let mut own = Some(to_end(async move { own.acquire().await }));
        let mut other = pin!(async {
            sleep(FALLBACK_DELAY).await;
            self.application.acquire().await
        });
        poll_fn(|context| {
            if let Some(Poll::Ready(acquired)) = own.as_mut().map(|own| Pin::new(own).poll(context)) {
                own = None;
                if acquired.is_ok() {
                    return Poll::Ready(acquired);
                }
            }
            other.as_mut().poll(context)
        })
        .await
    }

    /// Takes a connection that works.
    pub(crate) async fn acquire(&self) -> Result<PoolConnection<DB>, Error> {
        loop {
            let mut session = Session::new(self.acquire_untested().await?);
            // Otherwise, if this is dropped, the next user of the connection would get the reply to the ping.
            session.is_busy = true;
            if let Some(connection) = &mut session.connection
                && connection.ping().await.is_ok()
                && let Some(connection) = session.connection.take()
            {
                return Ok(connection);
            }
        }
    }

    /// Closes the idle connections after one of them has failed.
    pub(crate) fn close_idle(&self) {
        close_idle(&self.pool());
    }
}

impl<DB: Database> fmt::Debug for Connections<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.application.fmt(f)
    }
}

/// A connection that is closed if it is dropped while it is busy.
///
/// The server then rolls back the open transaction. If the connection went back to the pool instead, it would keep that
/// transaction and the settings of the store.
pub(crate) struct Session<DB: Database> {
    pub(crate) connection: Option<PoolConnection<DB>>,
    /// Whether the server may still have an open statement or transaction of this session.
    pub(crate) is_busy: bool,
}

impl<DB: Database> Session<DB> {
    pub(crate) fn new(connection: PoolConnection<DB>) -> Self {
        Self { connection: Some(connection), is_busy: false }
    }

    pub(crate) fn close(&mut self) {
        self.is_busy = false;
        if let Some(mut connection) = self.connection.take() {
            connection.close_on_drop();
        }
    }
}

impl<DB: Database> Drop for Session<DB> {
    fn drop(&mut self) {
        if self.is_busy {
            self.close();
        }
    }
}

/// Closes the idle connections after one of them has failed. After a restart or a failover of the server, all of them
/// may be broken.
pub(crate) fn close_idle<DB: Database>(pool: &Pool<DB>) {
    for _ in 0..pool.size() {
        let Some(mut idle) = pool.try_acquire() else { break };
        idle.close_on_drop();
    }
}

/// Begins a transaction with the given statements. One of them marks it, to tell it apart from other transactions of
/// the handler.
///
/// This is never dropped half way. Otherwise sqlx 0.9 could return a MySQL connection to the pool with the transaction
/// still open, and the application's next writes on it would never be committed.
pub(crate) async fn begin<DB: Database>(
    pool: &Pool<DB>,
    statements: String,
) -> Result<Transaction<'static, DB>, Error> {
    let pool = pool.clone();
    to_end(async move { pool.begin_with(AssertSqlSafe(statements)).await }).await
}

/// Reads in a task of its own. A caller that is not polled for a while would otherwise hold a connection, and the store could
/// not renew leases.
pub(crate) async fn read<T: Send + 'static>(
    work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
) -> Result<T, StoreError> {
    spawn(work).await.map_err(StoreError::unavailable)?
}

/// Returns whether the connection broke or was ended by the server. A new connection may work.
pub(crate) fn is_broken(error: &Error) -> bool {
    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        // Shutdown, killed connection, idle timeout, or a server that became read-only after a failover.
        return matches!(number, 1053 | 1927 | 4031) || is_read_only(error);
    }
    match code(error) {
        // Connection exception, shutdown, crash, idle timeout, or a server that became read-only after a failover.
        Some(code) => code.starts_with("08") || ["57P01", "57P02", "57P05", "25006"].contains(&&*code),
        None => matches!(error, Error::Io(_)),
    }
}

/// Returns whether a write was refused because the server or the session is read-only.
#[cfg(feature = "mysql")]
pub(crate) fn is_read_only(error: &Error) -> bool {
    matches!(mysql_number(error), Some(1290 | 1792 | 1836))
}

/// The start of a table's comment. The format follows it.
pub(crate) const MARK: &str = "tower-idempotency table format ";

/// Refuses a table of another format. A table that was copied or restored without its comment is recognized by its
/// columns.
pub(crate) fn check_format(table: &str, comment: Option<&str>, columns: Option<&str>) -> Result<(), StoreError> {
    let format = comment.and_then(|comment| comment.strip_prefix(MARK)?.parse().ok());
    if format == Some(FORMAT) || format.is_none() && columns == Some(COLUMNS) {
        return Ok(());
    }
    let why = format!("its columns differ, and its comment is not `{MARK}{FORMAT}`");
    Err(StoreError::unavailable(refused(table, format, &why)))
}
