//! The stores' own connection pool, which is replaced as a whole when something goes wrong.
//!
//! The PostgreSQL and MySQL stores do not depend on the application's pool, which slow handlers can exhaust. They have
//! a small pool of their *own*, with the same settings. After a restart of the server or a failover, all connections in
//! that pool may be dead. So the first failure *retires* the pool, which closes it, and
//! [`Connections`](super::Connections) creates the next [`Generation`]. It also does so if the application's pool gets
//! new connect options.
//!
//! Whoever uses a connection holds on to the generation that it came from. If an old connection fails late, it
//! therefore retires only its own generation again, and not the new one.
//!
//! A generation's idle connections are in two places: in the sqlx pool, and in [`Kept`]. The latter briefly holds those
//! that have just been used for a write, which saves the ping with which sqlx takes a connection back.

use std::{
    iter,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use sqlx::{
    ConnectOptions, Connection, Database, Error, Pool,
    pool::{PoolConnection, PoolOptions},
};
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{Instant, timeout},
};

use super::kept::{Kept, Taken};
use crate::{store::home::StoreThread, task::to_end};

/// The timeout for opening a connection, and also how long a failure to open one is remembered.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a ping may take before its connection counts as unresponsive.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The stores' own pool, separate from the application's pool.
///
/// After a failure, the pool is replaced instead of emptied. sqlx pings each returned connection without a timeout, so
/// an unresponsive connection would keep its slot in the pool.
///
/// The atomics here guard no other memory, so they are accessed with `Relaxed`.
pub(super) struct Generation<DB: Database> {
    /// The pool, or `None` once the generation is retired.
    pool: Arc<Mutex<Option<Pool<DB>>>>,
    /// The connections that are kept out of the pool for the next write.
    pub(super) kept: Arc<Kept<DB>>,
    /// The application's pool, whose settings this generation has copied.
    pub(super) application: Pool<DB>,
    /// The connect options that the application's pool had when this generation was created.
    application_options: Arc<Options<DB>>,
    /// Whether `application_options` let sqlx log statements.
    pub(super) is_application_logged: bool,
    /// Whether the connections are opened on the stores' dedicated thread. That is the case once several Tokio runtimes
    /// use the stores, because a socket stalls if the runtime that opened it is blocked.
    pub(super) is_on_store_thread: bool,
    /// How many times a connection was acquired, which shows whether the pool is making progress.
    acquisitions: AtomicUsize,
    /// Whether any call has acquired a connection, from this pool or from the application's pool.
    has_connected: AtomicBool,
    /// When a connection last failed to open quickly, as happens at the server's connection limit.
    exhausted_at: Mutex<Option<Instant>>,
    /// The task that closes this pool when the application's pool closes. Dropping the set stops that task.
    _close_task: JoinSet<()>,
}

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;

impl<DB: Database> Generation<DB> {
    /// Creates a pool of up to `limit` connections with the settings of the application's pool. Opens no connection.
    pub(super) fn new(application: &Pool<DB>, limit: u32, is_on_store_thread: bool) -> Self {
        // The pool spawns its tasks on the runtime that is entered here.
        let thread = is_on_store_thread.then(StoreThread::get_or_start);
        let _entered = thread.as_ref().map(|thread| thread.0.enter());

        // Some of the stores' statements have idempotency keys and responses in their text, so sqlx must not log them.
        let application_options = application.connect_options();
        let quiet_options = (*application_options).clone().disable_statement_logging();

        // sqlx keeps the log settings of connect options private, with no getter and no `PartialEq`, so only `Debug`
        // shows them. If disabling the log changes nothing, it was off.
        let is_application_logged = format!("{application_options:?}") != format!("{quiet_options:?}");

        let pool = Arc::new(Mutex::new(Some(own_pool(application, limit, quiet_options))));
        let kept = Kept::new();
        let close_task = close_with(application, Arc::clone(&pool), Arc::clone(&kept));

        Self {
            pool,
            kept,
            application: application.clone(),
            application_options,
            is_application_logged,
            is_on_store_thread,
            acquisitions: AtomicUsize::new(0),
            has_connected: AtomicBool::new(false),
            exhausted_at: Mutex::default(),
            _close_task: close_task,
        }
    }

    /// Takes a connection that was kept out of the pool after a write, if there is one.
    pub(super) fn take_kept(&self) -> Option<Taken<DB>> {
        let taken = self.kept.take()?;
        self.acquisitions.fetch_add(1, Ordering::Relaxed);
        Some(taken)
    }

    /// Acquires a connection from the pool. If the future is dropped, the login continues, so the next call finds a
    /// connection.
    pub(super) async fn acquire(self: &Arc<Self>) -> Result<PoolConnection<DB>, Error> {
        let generation = Arc::clone(self);
        let acquire = async move {
            let acquisitions_before = generation.acquisitions.load(Ordering::Relaxed);
            let acquired = generation.pool().ok_or(Error::PoolClosed)?.acquire().await;
            generation.count_or_retire(&acquired, acquisitions_before);
            acquired
        };

        if self.is_on_store_thread {
            StoreThread::get_or_start().0.spawn(acquire).await.map_err(|error| Error::Io(error.into()))?
        } else {
            to_end(acquire).await
        }
    }

    /// Counts an acquired connection, or retires the generation if its pool seems to be stuck. `acquisitions_before` is
    /// the count from when the caller began to wait.
    fn count_or_retire(&self, acquired: &Result<PoolConnection<DB>, Error>, acquisitions_before: usize) {
        match acquired {
            Ok(_) => {
                self.acquisitions.fetch_add(1, Ordering::Relaxed);
            }
            // No call got a connection during the whole timeout, so the pool may be full of unresponsive ones.
            Err(Error::PoolTimedOut) if self.acquisitions.load(Ordering::Relaxed) == acquisitions_before => {
                self.retire();
            }
            Err(_) => {}
        }
    }

    /// Returns whether the generation is not retired, and the application's pool still has the same connect options.
    pub(super) fn is_current(&self) -> bool {
        self.pool().is_some() && Arc::ptr_eq(&self.application_options, &self.application.connect_options())
    }

    pub(super) fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed)
    }

    pub(super) fn mark_connected(&self) {
        self.has_connected.store(true, Ordering::Relaxed);
    }

    /// Returns whether this pool or the application's pool has a connection, or is opening one.
    pub(super) fn has_open(&self) -> bool {
        self.application.size() > 0 || self.pool().is_some_and(|pool| pool.size() > 0)
    }

    /// Returns whether one of the stores' own connections is available without a login.
    pub(super) fn has_idle(&self) -> bool {
        !self.kept.is_empty() || self.pool().is_some_and(|pool| pool.num_idle() > 0)
    }

    /// Returns whether a call would need a new connection, and is unlikely to get one.
    pub(super) fn is_exhausted(&self) -> bool {
        let exhausted_at = *self.exhausted_at.lock().unwrap_or_else(PoisonError::into_inner);
        !self.has_idle() && exhausted_at.is_some_and(|exhausted_at| exhausted_at.elapsed() < CONNECT_TIMEOUT)
    }

    /// Makes the generation count as [exhausted](Self::is_exhausted) for a while, because a connection has failed to
    /// open quickly. Calls then try the application's pool first.
    pub(super) fn mark_exhausted(&self) {
        *self.exhausted_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Closes the idle connections now, and the others when they are returned.
    pub(super) fn retire(&self) {
        close(&self.pool, &self.kept);
    }

    /// Pings the application's idle connections in the background, and closes those that do not respond. Otherwise each
    /// of them would delay a handler's transaction for the pool's whole timeout.
    pub(super) fn close_dead_in_application_pool(&self) {
        let Ok(runtime) = Handle::try_current() else { return };
        for connection in take_idle(&self.application) {
            runtime.spawn(async {
                // Dropping a working connection returns it to its pool.
                drop(ping_or_close(connection).await);
            });
        }
    }

    fn pool(&self) -> Option<Pool<DB>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Creates the stores' own pool. It starts from a clone of the application's pool options, because only a clone copies
/// their hooks, such as `after_connect`.
fn own_pool<DB: Database>(application: &Pool<DB>, limit: u32, options: Options<DB>) -> Pool<DB> {
    // The pools of `#[sqlx::test]` share the 20 connections of a parent pool, so the stores would compete with
    // handlers. A parent can only be replaced, not removed, so this replacement never connects.
    let parent = PoolOptions::new().max_connections(limit).connect_lazy_with(options.clone());

    application
        .options()
        .clone()
        .parent(parent)
        .min_connections(0)
        .max_connections(limit)
        .acquire_timeout(CONNECT_TIMEOUT)
        .test_before_acquire(false)
        .connect_lazy_with(options)
}

/// Spawns a task that closes `pool` and the `kept` connections when the application's pool closes. Dropping the
/// returned set stops that task.
fn close_with<DB: Database>(
    application: &Pool<DB>,
    pool: Arc<Mutex<Option<Pool<DB>>>>,
    kept: Arc<Kept<DB>>,
) -> JoinSet<()> {
    let application_closed = application.close_event();
    let mut task = JoinSet::new();
    task.spawn(async move {
        application_closed.await;
        close(&pool, &kept);
    });
    task
}

/// Closes the kept connections and the pool.
///
/// A connection may be on its way back to the pool at this moment, and sqlx would then keep it open even in a closed
/// pool. So the pool is also taken out of its mutex and dropped.
fn close<DB: Database>(pool: &Mutex<Option<Pool<DB>>>, kept: &Kept<DB>) {
    kept.close();

    let Some(pool) = pool.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
    close_idle(&pool);
    // The call itself marks the pool as closed. Awaiting its future would wait for unresponsive connections.
    drop(pool.close());
}

/// Closes the idle connections of a pool.
pub(crate) fn close_idle<DB: Database>(pool: &Pool<DB>) {
    // Closing a connection gracefully needs a runtime. Without one, the sockets close with their pool.
    if Handle::try_current().is_err() {
        return;
    }
    for mut connection in take_idle(pool) {
        connection.close_on_drop();
    }
}

/// Returns the connection if it responds, and closes it otherwise. This must not be cancelled, because a dead
/// connection would then be handed back to its pool.
pub(super) async fn ping_or_close<DB: Database>(mut connection: PoolConnection<DB>) -> Option<PoolConnection<DB>> {
    if let Ok(Ok(())) = timeout(PING_TIMEOUT, connection.ping()).await {
        return Some(connection);
    }
    connection.close_on_drop();
    None
}

/// Takes all idle connections out of a pool.
fn take_idle<DB: Database>(pool: &Pool<DB>) -> Vec<PoolConnection<DB>> {
    iter::from_fn(|| pool.try_acquire()).collect()
}
