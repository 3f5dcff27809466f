//! Connections that were opened with the same options, and are retired together.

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
pub(super) struct Generation<DB: Database> {
    /// `None` once it is retired.
    pool: Arc<Mutex<Option<Pool<DB>>>>,
    /// The connections that are kept out of the pool for the next write.
    pub(super) kept: Arc<Kept<DB>>,
    pub(super) application: Pool<DB>,
    options: Arc<<DB::Connection as Connection>::Options>,
    /// Whether `options` let sqlx log statements.
    pub(super) is_application_logged: bool,
    /// Whether the connections are opened on the stores' dedicated thread.
    pub(super) has_moved: bool,
    /// How many times a connection was acquired.
    acquired: AtomicUsize,
    /// Whether any call has acquired a connection, from this pool or from the application's pool.
    has_connected: AtomicBool,
    /// When a connection last failed to open quickly, as happens at the server's connection limit.
    exhausted_at: Mutex<Option<Instant>>,
    /// Closes this pool when the application's pool closes.
    _closing: JoinSet<()>,
}

impl<DB: Database> Generation<DB> {
    pub(super) fn new(application: &Pool<DB>, limit: u32, has_moved: bool) -> Self {
        // The pool spawns its tasks on the runtime that is entered here.
        let thread = has_moved.then(StoreThread::get);
        let _entered = thread.as_ref().map(|thread| thread.0.enter());
        let options = application.connect_options();
        // Statements that are sent as text contain keys and responses.
        let quiet = (*options).clone().disable_statement_logging();
        // sqlx keeps the log settings of connect options private, with no getter and no `PartialEq`, so only `Debug`
        // shows them. If disabling the log changes nothing, it was off.
        let is_application_logged = format!("{options:?}") != format!("{quiet:?}");
        // The pools of `#[sqlx::test]` share the 20 connections of a parent pool, so the stores would compete with
        // handlers. A parent can only be replaced, not removed, so this replacement never connects.
        let parent = PoolOptions::new().max_connections(limit).connect_lazy_with(quiet.clone());
        let pool = application.options().clone().parent(parent).min_connections(0).max_connections(limit);
        let pool = pool.acquire_timeout(CONNECT_TIMEOUT).test_before_acquire(false).connect_lazy_with(quiet);
        let pool = Arc::new(Mutex::new(Some(pool)));
        let closed = application.close_event();
        let kept = Kept::new();
        let mut task = JoinSet::new();
        let closing = (Arc::clone(&pool), Arc::clone(&kept));
        task.spawn(async move {
            closed.await;
            close(&closing.0, &closing.1);
        });
        Self {
            pool,
            kept,
            application: application.clone(),
            options,
            is_application_logged,
            has_moved,
            acquired: AtomicUsize::new(0),
            has_connected: AtomicBool::new(false),
            exhausted_at: Mutex::default(),
            _closing: task,
        }
    }

    /// Acquires a connection. If the future is dropped, the work continues, so the next call finds a connection.
    pub(super) async fn acquire(self: &Arc<Self>) -> Result<PoolConnection<DB>, Error> {
        let this = Arc::clone(self);
        let acquire = async move {
            let before = this.acquired.load(Ordering::Relaxed);
            let acquired = this.pool().ok_or(Error::PoolClosed)?.acquire().await;
            match acquired {
                Ok(_) => _ = this.acquired.fetch_add(1, Ordering::Relaxed),
                // No call got a connection during the whole timeout, so the pool may be full of unresponsive ones.
                Err(Error::PoolTimedOut) if this.acquired.load(Ordering::Relaxed) == before => this.retire(),
                Err(_) => {}
            }
            acquired
        };
        if self.has_moved {
            return StoreThread::get().0.spawn(acquire).await.map_err(|error| Error::Io(error.into()))?;
        }
        to_end(acquire).await
    }

    pub(super) fn take_kept(&self) -> Option<Taken<DB>> {
        self.kept.take().inspect(|_| _ = self.acquired.fetch_add(1, Ordering::Relaxed))
    }

    fn pool(&self) -> Option<Pool<DB>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn is_current(&self) -> bool {
        self.pool().is_some() && Arc::ptr_eq(&self.options, &self.application.connect_options())
    }

    pub(super) fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed)
    }

    pub(super) fn note_connected(&self) {
        self.has_connected.store(true, Ordering::Relaxed);
    }

    /// Returns whether this pool or the application's pool has a connection, or is opening one.
    pub(super) fn has_open(&self) -> bool {
        self.application.size() > 0 || self.pool().is_some_and(|pool| pool.size() > 0)
    }

    pub(super) fn has_idle(&self) -> bool {
        !self.kept.is_empty() || self.pool().is_some_and(|pool| pool.num_idle() > 0)
    }

    /// Returns whether a call would need a new connection, and is unlikely to get one.
    pub(super) fn is_exhausted(&self) -> bool {
        let at = *self.exhausted_at.lock().unwrap_or_else(PoisonError::into_inner);
        !self.has_idle() && at.is_some_and(|at| at.elapsed() < CONNECT_TIMEOUT)
    }

    pub(super) fn note_exhausted(&self) {
        *self.exhausted_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Closes the idle connections now, and the others when they are returned.
    pub(super) fn retire(&self) {
        close(&self.pool, &self.kept);
    }

    /// Closes the application's idle connections that do not respond. Otherwise each of them would delay a handler's
    /// transaction for the pool's whole timeout.
    pub(super) fn test_application(&self) {
        let Ok(runtime) = Handle::try_current() else { return };
        for connection in take_idle(&self.application) {
            runtime.spawn(async { drop(tested(connection).await) });
        }
    }
}

/// Returns the connection if it responds, and closes it otherwise. This must not be cancelled.
pub(super) async fn tested<DB: Database>(mut connection: PoolConnection<DB>) -> Option<PoolConnection<DB>> {
    if let Ok(Ok(())) = timeout(PING_TIMEOUT, connection.ping()).await {
        return Some(connection);
    }
    connection.close_on_drop();
    None
}

/// Closes the idle connections of a pool.
pub(crate) fn close_idle<DB: Database>(pool: &Pool<DB>) {
    // Closing a connection gracefully needs a runtime. Without one, the sockets close with their pool.
    if Handle::try_current().is_ok() {
        take_idle(pool).iter_mut().for_each(PoolConnection::close_on_drop);
    }
}

/// Closes the pool and also drops it, because sqlx keeps a connection that was already being returned.
fn close<DB: Database>(pool: &Mutex<Option<Pool<DB>>>, kept: &Kept<DB>) {
    kept.close();
    let Some(pool) = pool.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
    close_idle(&pool);
    // The call itself marks the pool as closed. Awaiting its future would wait for unresponsive connections.
    drop(pool.close());
}

fn take_idle<DB: Database>(pool: &Pool<DB>) -> Vec<PoolConnection<DB>> {
    iter::from_fn(|| pool.try_acquire()).collect()
}
