//! Sends the store's own statements on a connection, with timeouts and retries.
//!
//! The modules that have the SQL call the methods here, which leave the encoding to [`protocol`](super::protocol).
//!
//! If a statement times out, its connection is closed, but the server may go on running the statement. So the store
//! remembers the timeout, and uses its next connection to terminate that statement.

use std::{
    mem,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use sqlx::{AssertSqlSafe, Connection, Error, Postgres, Row, postgres::PgRow};
use tokio::time::{Instant, sleep, timeout};

use super::{
    dialect::Table,
    protocol::{Protocol, Value, execute},
    sqlstate::{DEADLOCK_DETECTED, SERIALIZATION_FAILURE},
    statements::{Statement, TAG},
};
use crate::store::{
    StoreError,
    sql::{
        connections,
        retries::{MAX_TRIES, RETRY_DELAY},
        server::MAINTENANCE_TIMEOUT,
        sqlstate,
    },
};

/// How long a batch waits for a locked row, in milliseconds. After that, its calls are resent in smaller groups.
pub(super) const LOCK_TIMEOUT_MS: i64 = 50;

/// The lock timeout for writes that have to fail quickly: the parts of a failed batch, for which all other calls wait,
/// and the writes outside the batches, which are retried without holding a connection.
pub(super) const SHORT_LOCK_TIMEOUT_MS: i64 = 10;

/// The value of `lock_timeout` that sets no limit.
pub(super) const NO_LOCK_TIMEOUT: i64 = 0;

/// A statement's timeout grows by one second for this many bytes that it sends.
const BYTES_PER_EXTRA_SECOND: u64 = 1 << 20;

/// A connection that the store has acquired. It is closed if it is dropped between `start` and `finish`.
pub(super) type Session = connections::Session<Postgres>;

impl Table {
    /// Sends a statement with a timeout, and retries it after a conflict. Closes the connection if it times out or is
    /// unusable.
    pub(super) async fn fetch(
        &self,
        session: &mut Session,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<PgRow>, StoreError> {
        let protocol = self.protocol_for(session);
        let connection = session.start()?;
        let unanswered = Unanswered(&self.dialect.last_timeout);

        let with_retries = async {
            let mut try_number = 1;
            loop {
                match execute(connection, protocol, statement, values).await {
                    Err(error) if is_conflict(&error) && try_number < MAX_TRIES => {
                        sleep(RETRY_DELAY * try_number).await;
                        try_number += 1;
                    }
                    result => return result,
                }
            }
        };
        let result_or_timeout = timeout(self.time_limit(values), with_retries).await;
        let result = session.finish(result_or_timeout)?;

        unanswered.disarm();
        result.map_err(|error| self.to_store_error(error))
    }

    /// Sends a statement in a transaction of its own, which the SQL in `begin` starts.
    ///
    /// The outer error is a timeout or a connection that had already failed. The inner error is sqlx's, so that the
    /// caller can look at its SQLSTATE.
    pub(super) async fn fetch_in_transaction(
        &self,
        mut session: Session,
        begin: String,
        time_limit: Duration,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<Result<Vec<PgRow>, Error>, StoreError> {
        let protocol = self.protocol_for(&session);
        let connection = session.start()?;

        let in_transaction = async {
            let mut transaction = connection.begin_with(AssertSqlSafe(begin)).await?;
            let fetched = execute(&mut transaction, protocol, statement, values).await;
            // After an error, the commit rolls back. It is awaited, so that the next statement finds the rows unlocked.
            let committed = transaction.commit().await;
            let rows = fetched?;
            committed?;
            Ok(rows)
        };
        let result_or_timeout = timeout(time_limit, in_transaction).await;
        session.finish(result_or_timeout)
    }

    /// Sends SQL that has no parameters. There is no timeout, because the SQL may build an index.
    pub(super) async fn fetch_raw(&self, session: &mut Session, sql: &str) -> Result<Vec<PgRow>, StoreError> {
        let tagged = AssertSqlSafe(format!("{TAG} {sql}"));
        let result = sqlx::raw_sql(tagged).fetch_all(session.start()?).await;
        session.finish(Ok(result))?.map_err(|error| self.to_store_error(error))
    }

    /// Sends a query for a check or a migration, and returns the text in the first column of its first row. Returns
    /// `None` if there is no row, or if that column is null.
    pub(super) async fn query_text(&self, query: &str) -> Result<Option<String>, StoreError> {
        let mut session = self.acquire().await?;
        let Ok(result) = timeout(MAINTENANCE_TIMEOUT, self.fetch_raw(&mut session, query)).await else {
            return Err(session.time_out());
        };

        match result?.first() {
            Some(row) => row.try_get(0).map_err(|error| self.to_store_error(error)),
            None => Ok(None),
        }
    }

    /// Returns the store's protocol, or one without values in the text if the session's statements may be logged.
    fn protocol_for(&self, session: &Session) -> Protocol {
        if session.is_logged() { self.dialect.protocol.hiding_values() } else { self.dialect.protocol }
    }

    /// Returns the timeout for a statement, which is longer if the statement sends large responses.
    fn time_limit(&self, values: &[Value<'_>]) -> Duration {
        let mut bytes = 0;
        for value in values {
            if let Value::Blobs(blobs) = value {
                bytes += blobs.iter().map(|blob| blob.len() as u64).sum::<u64>();
            }
        }
        self.statement_time.saturating_add(Duration::from_secs(bytes / BYTES_PER_EXTRA_SECOND))
    }
}

/// Returns whether a statement has done nothing because of a concurrent transaction, and may succeed next time.
fn is_conflict(error: &Error) -> bool {
    matches!(sqlstate(error).as_deref(), Some(SERIALIZATION_FAILURE | DEADLOCK_DETECTED))
}

/// When the store last gave up waiting for a statement. The server may still be running that statement.
#[derive(Default)]
pub(super) struct LastTimeout(Mutex<Option<Instant>>);

impl LastTimeout {
    fn set_to_now(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns whether a statement has timed out within twice the statement time.
    fn is_recent(&self, statement_time: Duration) -> bool {
        let timed_out_at = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        timed_out_at.is_some_and(|at| at.elapsed() / 2 < statement_time)
    }
}

/// A guard for a statement that the server has not responded to yet.
///
/// If the guard is dropped, after a timeout or because the call was cancelled, the statement counts as timed out.
struct Unanswered<'a>(&'a LastTimeout);

impl Unanswered<'_> {
    /// Ends the guard without noting a timeout.
    fn disarm(self) {
        mem::forget(self);
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.set_to_now();
    }
}

/// Terminates the sessions that have been running one of this store's statements for longer than `$1`.
///
/// Those statements would otherwise run for as long as the table is locked or a synchronous standby is down, and
/// eventually use up all of the server's connections.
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
