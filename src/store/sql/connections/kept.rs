//! Briefly keeps a connection out of its pool after a write, to save a ping.
//!
//! sqlx pings each connection that is returned to a pool, which would double the number of messages that a store sends.
//! Reusing the connection directly saves one ping message for each write. The connection is still returned soon, so the
//! pool's hooks and maximum lifetime apply to it.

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

/// A connection may be kept if it left its pool less than this long ago. It then stays idle for at most this long.
const MOMENT: Duration = Duration::from_millis(250);

/// A connection, and the time at which it left its pool.
pub(super) type Taken<DB> = (PoolConnection<DB>, Instant);

pub(super) struct Kept<DB: Database>(Mutex<State<DB>>);

struct State<DB: Database> {
    connections: Vec<Taken<DB>>,
    /// Whether a task is scheduled to return the connections to their pool.
    has_timer: bool,
    is_closed: bool,
}

/// Returns the connections to their pool when it is dropped, which also happens if its runtime shuts down.
struct Timer<DB: Database>(Arc<Kept<DB>>);

impl<DB: Database> Kept<DB> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { connections: Vec::new(), has_timer: false, is_closed: false })))
    }

    /// Keeps a connection that has no open statement or transaction, or returns it to its pool.
    pub(super) fn add(self: &Arc<Self>, taken: Taken<DB>) {
        let Ok(runtime) = Handle::try_current() else { return };
        let mut state = self.state();
        if state.is_closed || taken.1.elapsed() >= MOMENT {
            return;
        }
        state.connections.push(taken);
        if !mem::replace(&mut state.has_timer, true) {
            // A runtime that is shutting down drops the task within `spawn`.
            drop(state);
            let timer = Timer(Arc::clone(self));
            runtime.spawn(async move {
                sleep(MOMENT).await;
                drop(timer);
            });
        }
    }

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
        for (mut connection, _) in connections {
            // Closing a connection gracefully needs a runtime.
            if Handle::try_current().is_ok() { connection.close_on_drop() } else { drop(connection.detach()) }
        }
    }

    // A panic cannot leave the state inconsistent.
    fn state(&self) -> MutexGuard<'_, State<DB>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<DB: Database> Drop for Timer<DB> {
    fn drop(&mut self) {
        if Handle::try_current().is_err() {
            return self.0.close();
        }
        let connections = {
            let mut state = self.0.state();
            state.has_timer = false;
            mem::take(&mut state.connections)
        };
        drop(connections);
    }
}
