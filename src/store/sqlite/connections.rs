//! The SQLite store's connections to its file, and the order in which callers get to write.
//!
//! Reads have their own connections, and never wait for a write. Every write needs two things in turn:
//!
//! 1. The store's only write connection, the *writer*, for which the callers in this process queue.
//! 2. SQLite's write lock, which another process may hold. The caller polls for it until [`Settings::lock_time`] is
//!    over.
//!
//! Two kinds of caller want the writer. The *store's writes* are short, and most of them are grouped into *batches*
//! that share a transaction. A *handler* holds the writer for its whole transaction. With a single queue, a burst of
//! handlers would make the store's writes time out, and all other requests would fail. So the store's writes can
//! overtake:
//!
//! ```text
//! handler         --> Pools::queue --> the pool's own queue --> writer
//! store's write   --> Pools::queue --> the pool's own queue --> writer
//!                          |                  ^
//!                          +-- after 50 ms ---+   ("passing")
//! ```
//!
//! Two counters of [`Waiters`] keep either kind from starving the other:
//!
//! * `passing_writes` makes the next handler step back once for the writes that have overtaken.
//! * `unbatched_waiters` makes the batches hand the writer back, instead of keeping it from one batch to the next.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sqlx::{
    Connection, Error, Sqlite, SqlitePool, Transaction,
    pool::PoolConnection,
    sqlite::{SqliteConnectOptions, SqlitePoolOptions, SqliteRow, SqliteSynchronous},
};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep, timeout},
};

use super::{
    errors::{is_busy, may_have_broken_connection},
    statements::Query,
    table::Table,
};
use crate::store::StoreError;

/// Begins a transaction, and takes the write lock at once.
///
/// A transaction therefore waits for other processes only at its start. If it read first and another connection then
/// wrote, it could no longer write, and would fail with `SQLITE_BUSY_SNAPSHOT`.
pub(super) const BEGIN: &str = "begin immediate";

/// The number of read connections.
const READERS: u32 = 2;

/// How long SQLite itself waits for another process's lock before the store retries. SQLite's own backoff grows to 100
/// ms, so a process that writes continuously could starve the others.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_millis(10);

/// The delay before the store tries again to get a lock.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// How long a write of the store queues behind handlers before it passes them. If it passed at once, each transaction
/// would be followed by a batch of one call, and so cost two fsyncs.
const QUEUE_TIME: Duration = Duration::from_millis(50);

/// The write connection's page cache, in KiB. SQLite expects a negative number for that unit. The cache is large
/// because keys are random, so each key is on a different page.
const WRITER_CACHE_SIZE: &str = "-16384";

/// The WAL is checkpointed after this many pages of 4 KiB. This is four times SQLite's default, so a page with many
/// keys is copied less often.
const CHECKPOINT_PAGES: &str = "4000";

/// How many prepared statements each connection caches.
const STATEMENT_CACHE_CAPACITY: usize = 100;

/// How many rows sqlx buffers between a connection's thread and the caller.
const ROW_BUFFER_SIZE: usize = 512;

/// How the store opens its connections.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    /// The connect options of the application's pool.
    pub(super) connect_options: SqliteConnectOptions,
    /// The options of the application's pool, including its hooks.
    pub(super) pool_options: SqlitePoolOptions,
    /// How long a call waits for the write connection, and then again for the write lock.
    pub(super) lock_time: Duration,
}

/// All connections of one store.
#[derive(Debug)]
pub(super) struct Connections {
    /// The pools that are used until the store *moves*. Once a second Tokio runtime calls the store, it does its work
    /// on a dedicated thread for good.
    before_move: Pools,
    /// The pools that are used after the move, because a blocked runtime may still hold the earlier connections.
    after_move: Pools,
    /// The callers that are waiting for the write connection outside of the batches.
    unbatched_waiters: Waiters,
}

#[derive(Debug)]
struct Pools {
    /// A pool of one connection, so its holder is the only writer. Callers get it in FIFO order, without polling.
    writer: SqlitePool,
    /// The first of the two queues. A caller holds this lock until it has the writer, so at most one handler at a time
    /// waits in the pool's own queue. A write that skips this lock is therefore near the front.
    queue: Mutex<()>,
    /// The store's writes that have passed `queue` after [`QUEUE_TIME`], and are waiting for the writer.
    passing_writes: Waiters,
    readers: SqlitePool,
}

/// How a write of the store has got through [`Pools::queue`]. The write holds its ticket until it has the connection.
enum QueueTicket<'a> {
    /// The write has reached the front of the queue.
    Front { _guard: MutexGuard<'a, ()> },
    /// The write has passed the handlers in the queue.
    Passing { _waiter: Waiter },
}

/// Counts the callers that are waiting for something. Each [`Waiter`] is a strong reference, so a cancelled call stops
/// counting when its future is dropped.
#[derive(Debug, Default)]
struct Waiters(Arc<()>);

type Waiter = Arc<()>;

impl Table {
    /// Runs a query on a read connection. It does not wait for writes, and writes do not wait for it.
    pub(super) fn read(self: &Arc<Self>, query: Query) -> BoxFuture<'_, Result<Vec<SqliteRow>, StoreError>> {
        let table = Arc::clone(self);
        self.home.run(async move {
            table.check_once().await?;
            let mut reader =
                table.pools_for_caller().readers.acquire().await.map_err(|error| table.to_store_error(error))?;

            let rows = query.fetch_all(&mut *reader).await;
            if rows.as_ref().is_err_and(may_have_broken_connection) {
                reader.close_on_drop();
            }
            rows.map_err(|error| table.to_store_error(error))
        })
    }

    /// Acquires the write connection for a write of the store, which waits behind handlers for at most [`QUEUE_TIME`].
    /// After that, it waits only for the connection itself.
    pub(super) async fn acquire_writer(&self) -> Result<PoolConnection<Sqlite>, Error> {
        let pools = self.pools_for_caller();
        // The ticket lives until this function returns, so it holds the queue, or counts as passing, during the wait
        // below.
        let _ticket = match timeout(QUEUE_TIME, pools.queue.lock()).await {
            Ok(guard) => QueueTicket::Front { _guard: guard },
            Err(_) => QueueTicket::Passing { _waiter: pools.passing_writes.join() },
        };

        // Opening the connection may briefly be blocked by other processes' locks.
        self.retry_while_busy(|| self.pools_for_caller().writer.acquire()).await
    }

    /// Acquires the write connection for a write that is not batched. The caller counts as
    /// [wanting](Self::is_writer_wanted) the connection, so the current batch does not keep it for the next one.
    pub(super) async fn acquire_writer_between_batches(&self) -> Result<PoolConnection<Sqlite>, Error> {
        let _waiter = self.connections.unbatched_waiters.join();
        self.acquire_writer().await
    }

    /// Returns whether a handler or an unbatched write is waiting for the write connection.
    pub(super) fn is_writer_wanted(&self) -> bool {
        !self.connections.unbatched_waiters.is_empty()
    }

    /// Begins a transaction with the write lock, and runs `statements`. Their text has to end in `commit;`, because
    /// this function does not commit.
    pub(super) async fn transact(
        &self,
        writer: &mut PoolConnection<Sqlite>,
        statements: Query,
    ) -> Result<Vec<SqliteRow>, Error> {
        let deadline = Instant::now() + self.settings.lock_time;
        let rows = loop {
            match writer.begin_with(BEGIN).await {
                // If a statement fails or this future is dropped, the drop of `transaction` rolls it back. After the
                // final commit, there is nothing to roll back.
                Ok(mut transaction) => break statements.fetch_all(&mut *transaction).await,
                Err(error) if may_retry(&error, deadline) => {}
                Err(error) => break Err(error),
            }
            sleep(RETRY_DELAY).await;
        };

        if rows.as_ref().is_err_and(may_have_broken_connection) {
            writer.close_on_drop();
        }
        rows
    }

    /// Begins the transaction of a handler on the write connection.
    pub(super) async fn begin_for_handler(&self) -> Result<Transaction<'static, Sqlite>, Error> {
        let _waiter = self.connections.unbatched_waiters.join();
        self.retry_while_busy(|| async {
            let begun = timeout(self.settings.lock_time, self.pools_for_caller().queue_and_begin()).await;
            begun.unwrap_or(Err(Error::PoolTimedOut))
        })
        .await
    }

    /// Repeats an operation while another connection holds a lock, for at most the lock time.
    pub(super) async fn retry_while_busy<T, F>(&self, operation: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let deadline = Instant::now() + self.settings.lock_time;
        loop {
            match operation().await {
                Err(error) if may_retry(&error, deadline) => {}
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the pools to use. If the caller is on a second runtime, this moves the store to its thread first.
    fn pools_for_caller(&self) -> &Pools {
        let has_moved = self.home.register_caller();
        if has_moved { &self.connections.after_move } else { &self.connections.before_move }
    }
}

/// Returns whether an operation has failed only because the file is locked, and there is time for another try.
fn may_retry(error: &Error, deadline: Instant) -> bool {
    is_busy(error) && Instant::now() < deadline
}

impl Connections {
    /// Creates the pools. Opens no connection.
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            before_move: Pools::new(settings),
            after_move: Pools::new(settings),
            unbatched_waiters: Waiters::default(),
        }
    }
}

impl Pools {
    fn new(settings: &Settings) -> Self {
        let common_options = settings
            .connect_options
            .clone()
            .statement_cache_capacity(STATEMENT_CACHE_CAPACITY)
            .row_buffer_size(ROW_BUFFER_SIZE)
            // In WAL mode, only `full` fsyncs each commit. On macOS, that also requires the two pragmas below.
            .synchronous(SqliteSynchronous::Full)
            .pragma("fullfsync", "on")
            .pragma("checkpoint_fullfsync", "on");
        let writer_options = common_options
            .clone()
            .busy_timeout(BUSY_TIMEOUT)
            .pragma("cache_size", WRITER_CACHE_SIZE)
            .pragma("wal_autocheckpoint", CHECKPOINT_PAGES);
        let reader_options = common_options.busy_timeout(settings.lock_time);

        let pool_options = settings
            .pool_options
            .clone()
            .min_connections(0)
            .idle_timeout(None)
            .max_lifetime(None)
            .acquire_timeout(settings.lock_time)
            .test_before_acquire(false);

        Self {
            writer: pool_options.clone().max_connections(1).connect_lazy_with(writer_options),
            queue: Mutex::default(),
            passing_writes: Waiters::default(),
            readers: pool_options.max_connections(READERS).connect_lazy_with(reader_options),
        }
    }

    /// Waits in the queue, and begins a handler's transaction on the write connection.
    async fn queue_and_begin(&self) -> Result<Transaction<'static, Sqlite>, Error> {
        let _front_of_queue = self.queue.lock().await;
        let transaction = self.writer.begin_with(BEGIN).await?;
        if self.passing_writes.is_empty() {
            return Ok(transaction);
        }

        // The passing writes have already waited for one transaction, so this handler lets them go first. It gives way
        // only once, so the writes of this process cannot starve it.
        transaction.rollback().await?;
        self.writer.begin_with(BEGIN).await
    }
}

impl Waiters {
    /// Counts the caller as waiting until the result is dropped.
    fn join(&self) -> Waiter {
        Arc::clone(&self.0)
    }

    fn is_empty(&self) -> bool {
        // The one remaining reference is this counter's own.
        Arc::strong_count(&self.0) == 1
    }
}
