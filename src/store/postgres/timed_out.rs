//! Terminates statements that the store has stopped waiting for.
//!
//! When a statement times out, the store closes its connection. But the server may not notice, for example while the
//! statement waits for a locked table or a synchronous standby. Each retry would leave one more such session behind,
//! until the server has no connections left.
//!
//! So [`Unanswered`] records when `Table::fetch` gives up on a statement. For a while after that, each connection that
//! the store acquires first runs [`terminate_timed_out`]. The *statement time* is the store's configured timeout for
//! one statement.

use std::{
    mem,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, timeout};

use super::{
    dialect::Table,
    protocol::{Value, execute},
    session::Session,
};
use crate::store::StoreError;

/// When the store last gave up waiting for a statement. The server may still be running that statement.
#[derive(Default)]
pub(super) struct LastTimeout(Mutex<Option<Instant>>);

impl LastTimeout {
    fn set_to_now(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns whether a statement has timed out within twice the statement time.
    ///
    /// Only statements that are older than the statement time are terminated. A cancelled call may have only just sent
    /// its statement, so the search has to go on for longer than that.
    fn is_recent(&self, statement_time: Duration) -> bool {
        let timed_out_at = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        timed_out_at.is_some_and(|at| at.elapsed() / 2 < statement_time)
    }
}

/// A guard for a statement that the server has not responded to yet.
///
/// If the guard is dropped, after a timeout or because the call was cancelled, the statement counts as timed out.
pub(super) struct Unanswered<'a>(pub(super) &'a LastTimeout);

impl Unanswered<'_> {
    /// Ends the guard without noting a timeout.
    pub(super) fn disarm(self) {
        mem::forget(self);
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.set_to_now();
    }
}

/// Terminates the sessions that have been running one of this store's statements for longer than `$1` microseconds.
///
/// `{store_tags}` is replaced by the SQL comments with which those statements start. They contain a random ID, so the
/// statements of other stores and instances do not match.
pub(super) const TERMINATE_TIMED_OUT: &str = r"
select count(pg_terminate_backend(pid)) from pg_stat_activity
where datname = current_database() and usename = session_user and pid <> pg_backend_pid() and state = 'active'
    and query like '{store_tags}%' and query_start < clock_timestamp() - $1::int8 * interval '1 microsecond'";

/// Sends [`TERMINATE_TIMED_OUT`] on a connection that was just acquired, if a statement has timed out recently.
pub(super) async fn terminate_timed_out(table: &Table, session: &mut Session) -> Result<(), StoreError> {
    if !table.dialect.last_timeout.is_recent(table.statement_time) {
        return Ok(());
    }

    let values = [Value::duration(table.statement_time)];
    let terminate = execute(session.start()?, table.dialect.protocol, &table.statements().terminate_timed_out, &values);
    let result_or_timeout = timeout(table.statement_time, terminate).await;

    // The server's error is ignored. Some roles may not terminate sessions, and the statement then just ends later.
    let _ = session.finish(result_or_timeout)?;
    Ok(())
}
