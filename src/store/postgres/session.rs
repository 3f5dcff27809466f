//! Sends the store's own statements on a connection, with timeouts and retries.
//!
//! | method | for | timeout |
//! | --- | --- | --- |
//! | `fetch` | the reads and writes of requests | the store's `statement_time` |
//! | `fetch_in_transaction` | a statement that needs special settings | chosen by the caller |
//! | `query_text` | a question to the catalog | [`MAINTENANCE_TIMEOUT`] |
//! | `fetch_raw` | the SQL of a migration | none |
//!
//! The writes of concurrent requests, the *calls*, share one statement, the *batch*. If that statement waits for one
//! locked row, all of those requests wait, which is why the lock timeouts here are so short.
//!
//! [`protocol`](super::protocol) encodes the parameters, and [`timed_out`](super::timed_out) terminates statements that
//! the server still runs after their timeout.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection, Error, Postgres, Row, postgres::PgRow};
use tokio::time::{sleep, timeout};

use super::{
    dialect::Table,
    protocol::{Protocol, Value, execute},
    sqlstate::{DEADLOCK_DETECTED, SERIALIZATION_FAILURE},
    statements::{Statement, TAG},
    timed_out::Unanswered,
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

        // If this function returns early or is cancelled, the server may still be running the statement. The guard then
        // records that on drop, so that the store terminates the statement later.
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

    /// Returns how to send a statement. Keys and responses are kept out of its text if that text may be logged.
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
