//! Briefly keeps a connection out of its sqlx pool after a write, to save a ping.
//!
//! Dropping a `PoolConnection` returns it to its pool, and sqlx then pings it. For a store that sends one statement at
//! a time, that would double the number of messages. A connection that has just written is known to work. So the store
//! adds it to [`Kept`] instead, and the next call takes it from there.
//!
//! The pool applies its hooks and its maximum lifetime only to connections that come back. So two rules make sure that
//! each one comes back soon, both after [`KEEP_TIME`]:
//!
//! * A connection that is used again and again is no longer kept once it has been out of its pool for that long.
//! * A timer returns the connections that nobody has taken.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sqlx::{Database, pool::PoolConnection};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

/// How long after leaving its pool a connection may still be kept, and also how long it then stays idle here at most.
const KEEP_TIME: Duration = Duration::from_millis(250);

/// A connection that is out of its pool.
pub(super) struct Taken<DB: Database> {
    pub(super) connection: PoolConnection<DB>,
    /// When the connection left its pool.
    pub(super) taken_at: Instant,
}

/// The idle connections that are being kept out of one pool.
pub(super) struct Kept<DB: Database>(Mutex<State<DB>>);

struct State<DB: Database> {
    connections: Vec<Taken<DB>>,
    /// Whether a task is scheduled to return the connections to their pool.
    is_return_scheduled: bool,
    /// Whether the pool is closed, so that no further connection may be kept.
    is_closed: bool,
}

/// Returns the kept connections to their pool when it is dropped. A guard does that even if the runtime shuts down
/// before the task that holds the guard has finished.
struct ReturnOnDrop<DB: Database>(Arc<Kept<DB>>);

impl<DB: Database> Taken<DB> {
    /// Wraps a connection that has just left its pool.
    pub(super) fn now(connection: PoolConnection<DB>) -> Self {
        Self { connection, taken_at: Instant::now() }
    }
}

impl<DB: Database> Kept<DB> {
    pub(super) fn new() -> Arc<Self> {
        let state = State { connections: Vec::new(), is_return_scheduled: false, is_closed: false };
        Arc::new(Self(Mutex::new(state)))
    }

    /// Keeps a connection that has no open statement or transaction. A connection that may not be kept is dropped,
    /// which returns it to its pool.
    pub(super) fn add(self: &Arc<Self>, taken: Taken<DB>) {
        let Ok(runtime) = Handle::try_current() else { return };
        let mut state = self.state();
        if state.is_closed || taken.taken_at.elapsed() >= KEEP_TIME {
            return;
        }

        state.connections.push(taken);
        if state.is_return_scheduled {
            return;
        }
        state.is_return_scheduled = true;

        // The lock has to be released before `spawn`. A runtime that is shutting down drops the task right there, and
        // the drop of its guard would deadlock on the same lock.
        drop(state);
        let guard = ReturnOnDrop(Arc::clone(self));
        runtime.spawn(async move {
            sleep(KEEP_TIME).await;
            drop(guard);
        });
    }

    /// Takes the connection that was added last.
    pub(super) fn take(&self) -> Option<Taken<DB>> {
        self.state().connections.pop()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state().connections.is_empty()
    }

    /// Closes the connections, and keeps no further ones.
    pub(super) fn close(&self) {
        let connections = {
            let mut state = self.state();
            state.is_closed = true;
            mem::take(&mut state.connections)
        };

        // Closing a connection gracefully needs a runtime. Without one, only its socket is closed.
        let has_runtime = Handle::try_current().is_ok();
        for Taken { mut connection, .. } in connections {
            if has_runtime {
                connection.close_on_drop();
            } else {
                drop(connection.detach());
            }
        }
    }

    /// Locks the state even if the mutex is poisoned, because a panic cannot leave the state inconsistent.
    fn state(&self) -> MutexGuard<'_, State<DB>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<DB: Database> Drop for ReturnOnDrop<DB> {
    fn drop(&mut self) {
        let kept = &self.0;

        // sqlx returns a connection in a task, which it cannot spawn without a runtime. So the connections are closed.
        if Handle::try_current().is_err() {
            kept.close();
            return;
        }

        let connections = {
            let mut state = kept.state();
            state.is_return_scheduled = false;
            mem::take(&mut state.connections)
        };
        // This returns the connections to their pool, after the lock has been released.
        drop(connections);
    }
}
