//! A database connection that a store is using, and the rules for when it may be used again.
//!
//! A store's call can be cancelled at any `await`, for example in the middle of a transaction. If its connection simply
//! went back to the pool, the next user would inherit that transaction. So a [`Session`] tracks whether it is *busy*:
//!
//! ```text
//! let connection = session.start()?;                       // busy from here
//! let outcome = timeout(limit, send(connection)).await;
//! let result = session.finish(outcome)?;                   // no longer busy
//! ```
//!
//! A connection is either one of the stores' *own*, from a small pool called a [`Generation`], or it is *borrowed* from
//! the application's pool. The drop of the session decides what becomes of it:
//!
//! | the session | its connection |
//! | --- | --- |
//! | is busy | is [discarded](Session::discard), which also replaces all own connections |
//! | has just written on an own connection | is [kept](super::kept) for the next call, which saves a ping |
//! | any other | returns to its pool |

use std::{io, sync::Arc};

use sqlx::{Connection, Database, Error, pool::PoolConnection};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, error::Elapsed, timeout},
};

use super::{
    generation::{Generation, PING_TIMEOUT, close_idle},
    kept::Taken,
};
use crate::store::{StoreError, error::Retry, sql::retries::is_broken};

/// A connection that is discarded if it is dropped while it is busy.
///
/// The server then rolls back the open transaction. If the connection were returned to the pool instead, it would keep
/// that transaction and the store's settings.
pub(crate) struct Session<DB: Database> {
    /// `None` after the connection was discarded.
    connection: Option<PoolConnection<DB>>,
    /// Whether the server may still have an open statement or transaction of this session.
    is_busy: bool,
    /// When the connection left its pool.
    taken_at: Instant,
    /// Whether the last statements were a successful write, in which case the connection needs no ping.
    has_written: bool,
    /// Whether the statement text must contain no values, because the server may show that text.
    hides_values: bool,
    /// The own pool that was current when the session began. A borrowed session has it too, to retire it on a failure.
    generation: Arc<Generation<DB>>,
    /// The permit for one of the stores' own connections, or `None` if the connection is borrowed from the application.
    permit: Option<OwnedSemaphorePermit>,
}

impl<DB: Database> Session<DB> {
    /// Creates the session for one of the stores' own connections.
    pub(super) fn own(taken: Taken<DB>, generation: Arc<Generation<DB>>, permit: OwnedSemaphorePermit) -> Self {
        Self::new(taken, generation, Some(permit))
    }

    /// Creates the session for a connection that has just left the application's pool.
    pub(super) fn borrowed(connection: PoolConnection<DB>, generation: Arc<Generation<DB>>) -> Self {
        Self::new(Taken::now(connection), generation, None)
    }

    fn new(taken: Taken<DB>, generation: Arc<Generation<DB>>, permit: Option<OwnedSemaphorePermit>) -> Self {
        generation.mark_connected();
        Self {
            connection: Some(taken.connection),
            is_busy: false,
            taken_at: taken.taken_at,
            has_written: false,
            hides_values: false,
            generation,
            permit,
        }
    }

    /// Sets whether values must stay out of the statement text, because the server may log that text.
    pub(crate) fn hiding_values(mut self, hides_values: bool) -> Self {
        self.hides_values = hides_values;
        self
    }

    /// Returns the connection for some statements. The session is busy until they have [finished](Self::finish).
    pub(crate) fn start(&mut self) -> Result<&mut DB::Connection, StoreError> {
        self.is_busy = true;
        self.has_written = false;

        match &mut self.connection {
            Some(connection) => Ok(connection),
            None => {
                let cause = io::Error::new(io::ErrorKind::NotConnected, "the connection has already failed");
                Err(StoreError::unavailable(cause).with_retry(Retry::Resend))
            }
        }
    }

    /// Takes the outcome of the statements, and discards the connection if it has timed out or is unusable.
    ///
    /// The outer error is the timeout. The inner result is that of the statements, which the caller has to interpret.
    pub(crate) fn finish<T>(
        &mut self,
        outcome: Result<Result<T, Error>, Elapsed>,
    ) -> Result<Result<T, Error>, StoreError> {
        let Ok(result) = outcome else { return Err(self.time_out()) };
        self.is_busy = false;

        if result.as_ref().is_err_and(leaves_connection_unusable) {
            if self.is_borrowed() {
                // The pool's other connections may be unusable too. Testing them is not enough, because a server that
                // has become read-only still responds to a ping.
                close_idle(&self.generation.application);
            }
            self.discard();
        }
        Ok(result)
    }

    /// Marks the session as idle after statements that left nothing open, and whose errors the caller has handled.
    #[cfg(feature = "postgres")]
    pub(crate) fn mark_idle(&mut self) {
        self.is_busy = false;
    }

    /// Keeps the session busy until its next statements have finished, because the last ones left a transaction open.
    pub(crate) fn keep_open(&mut self) {
        self.is_busy = true;
    }

    /// Records a successful write. If nothing else is sent, the drop then keeps the connection for the next call.
    pub(crate) fn mark_written(&mut self) {
        self.has_written = true;
    }

    /// Discards the connection after a timeout, and returns the error for that timeout.
    pub(crate) fn time_out(&mut self) -> StoreError {
        self.discard();
        StoreError::unavailable(io::Error::new(io::ErrorKind::TimedOut, "the database did not respond in time"))
    }

    /// Closes the connection, and distrusts all others, because a restart, a failover or a firewall affects them too.
    ///
    /// The own pool is retired, so that the next call creates a new one. The application's idle connections are pinged.
    pub(crate) fn discard(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        connection.close_on_drop();
        self.generation.retire();
        self.generation.close_dead_in_application_pool();
    }

    /// Returns whether sqlx or the server may log the statement text, in which case the text must contain no values.
    pub(crate) fn is_logged(&self) -> bool {
        // The stores' own connections never log statements.
        let is_logged_by_sqlx = self.is_borrowed() && self.generation.is_application_logged;
        self.hides_values || is_logged_by_sqlx
    }

    #[cfg(feature = "mysql")]
    pub(crate) fn is_discarded(&self) -> bool {
        self.connection.is_none()
    }

    /// Returns whether the connection belongs to the application's pool.
    pub(crate) fn is_borrowed(&self) -> bool {
        self.permit.is_none()
    }

    /// Returns whether the session's generation of connections is still in use.
    pub(super) fn is_current(&self) -> bool {
        self.generation.is_current()
    }

    /// Returns whether the connection responds to a ping. If not, the session stays busy, so that its drop discards the
    /// connection.
    pub(super) async fn ping(&mut self) -> bool {
        let Ok(connection) = self.start() else { return false };
        let has_responded = matches!(timeout(PING_TIMEOUT, connection.ping()).await, Ok(Ok(())));
        self.is_busy = !has_responded;
        has_responded
    }
}

impl<DB: Database> Drop for Session<DB> {
    fn drop(&mut self) {
        if self.is_busy {
            self.discard();
            return;
        }

        let may_keep = self.has_written && !self.is_borrowed();
        if may_keep && let Some(connection) = self.connection.take() {
            self.generation.kept.add(Taken { connection, taken_at: self.taken_at });
        }
    }
}

/// Returns whether a connection must not be used again after this error. A connection survives only an error that the
/// server has sent as an ordinary reply.
fn leaves_connection_unusable(error: &Error) -> bool {
    error.as_database_error().is_none() || is_broken(error)
}
