//! A connection that a store has acquired, and the rules for discarding it.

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
    connection: Option<PoolConnection<DB>>,
    /// Whether the server may still have an open statement or transaction of this session.
    is_busy: bool,
    /// When the connection left its pool.
    taken_at: Instant,
    /// Whether the last statements were a successful write, in which case the connection needs no ping.
    has_written: bool,
    /// Whether the statement text must contain no values, because the server may show that text.
    hides_values: bool,
    generation: Arc<Generation<DB>>,
    /// `None` if the connection belongs to the application.
    permit: Option<OwnedSemaphorePermit>,
}

impl<DB: Database> Session<DB> {
    pub(super) fn new(
        (connection, taken_at): Taken<DB>,
        generation: Arc<Generation<DB>>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        generation.note_connected();
        Self {
            connection: Some(connection),
            is_busy: false,
            taken_at,
            has_written: false,
            hides_values: false,
            generation,
            permit,
        }
    }

    pub(crate) fn hiding_values(mut self, hides_values: bool) -> Self {
        self.hides_values = hides_values;
        self
    }

    /// Returns the connection for some statements. The session is busy until they have [finished](Self::finish).
    pub(crate) fn start(&mut self) -> Result<&mut DB::Connection, StoreError> {
        self.is_busy = true;
        self.has_written = false;
        let failed = || io::Error::new(io::ErrorKind::NotConnected, "the connection has already failed");
        self.connection.as_deref_mut().ok_or_else(|| StoreError::unavailable(failed()).with(Retry::Resend))
    }

    /// Takes the result of the statements, and discards the connection if it has timed out or is unusable.
    pub(crate) fn finish<T>(
        &mut self,
        outcome: Result<Result<T, Error>, Elapsed>,
    ) -> Result<Result<T, Error>, StoreError> {
        let outcome = outcome.map_err(|_| self.time_out())?;
        self.is_busy = false;
        if outcome.as_ref().is_err_and(|error| error.as_database_error().is_none() || is_broken(error)) {
            if self.is_borrowed() {
                // A server that has become read-only still responds to a ping.
                close_idle(&self.generation.application);
            }
            self.discard();
        }
        Ok(outcome)
    }

    /// Marks the session as idle after statements that left nothing open, and whose errors the caller has handled.
    #[cfg(feature = "postgres")]
    pub(crate) fn succeed(&mut self) {
        self.is_busy = false;
    }

    /// Keeps the session busy until its next statements have finished, because the last ones left a transaction open.
    pub(crate) fn keep_open(&mut self) {
        self.is_busy = true;
    }

    /// Lets the connection be [kept](super::kept) if nothing else is sent on it.
    pub(crate) fn note_written(&mut self) {
        self.has_written = true;
    }

    /// Discards the connection after a timeout, and returns the error for that timeout.
    pub(crate) fn time_out(&mut self) -> StoreError {
        self.discard();
        StoreError::unavailable(io::Error::new(io::ErrorKind::TimedOut, "the database did not respond in time"))
    }

    /// Closes the connection and retires the others. A restart, a failover or a firewall affects all of them.
    pub(crate) fn discard(&mut self) {
        if let Some(mut connection) = self.connection.take() {
            connection.close_on_drop();
            self.generation.retire();
            self.generation.test_application();
        }
    }

    /// Returns whether sqlx or the server may log the statement text, in which case the text must contain no values.
    pub(crate) fn is_logged(&self) -> bool {
        self.hides_values || self.is_borrowed() && self.generation.is_application_logged
    }

    #[cfg(feature = "mysql")]
    pub(crate) fn is_discarded(&self) -> bool {
        self.connection.is_none()
    }

    pub(crate) fn is_borrowed(&self) -> bool {
        self.permit.is_none()
    }

    pub(super) fn is_current(&self) -> bool {
        self.generation.is_current()
    }

    pub(super) async fn responds(&mut self) -> bool {
        let Ok(connection) = self.start() else { return false };
        self.is_busy = !matches!(timeout(PING_TIMEOUT, connection.ping()).await, Ok(Ok(())));
        !self.is_busy
    }
}

impl<DB: Database> Drop for Session<DB> {
    fn drop(&mut self) {
        if self.is_busy {
            self.discard();
        } else if self.has_written
            && !self.is_borrowed()
            && let Some(connection) = self.connection.take()
        {
            self.generation.kept.add((connection, self.taken_at));
        }
    }
}
