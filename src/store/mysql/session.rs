//! Connections to the database: how statements are sent, and what errors mean.

use std::{
    borrow::Borrow,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64},
    },
    time::Duration,
};

use sqlx::{Error, MySql};
use tokio::time::{sleep, timeout};

use super::{
    protocol::{Reply, Value, execute, execute_hiding_values, fill},
    statements::{BEGIN, BEGUN, COMMIT, RESTORE, ROLLBACK, SAVED, SETTINGS, Statements},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        cause,
        connections::{self, Connections, Purpose},
        missing, mysql_number,
        receipts::Receipts,
        server::{MAX_TRIES, RETRY_DELAY, is_broken},
    },
};

/// The longest time that a server setting accepts, in seconds.
const MAX_SETTING_SECONDS: u64 = 365 * 24 * 60 * 60;

const RESOLVED: &str = "a connection is taken after the table was resolved";

/// A table and the connections to its database.
#[derive(Debug, Clone)]
pub(super) struct Table {
    pub(super) connections: Arc<Connections<MySql>>,
    pub(super) schema: Option<String>,
    pub(super) table: String,
    pub(super) statement_time: Duration,
    pub(super) hides_values: bool,
    /// What the first call found out about the table.
    pub(super) resolved: Arc<Mutex<Option<Arc<Resolved>>>>,
    /// The `purge_at` that the purge has reached, in microseconds since 1970. 0 if it has reached the end.
    pub(super) purge_cursor: Arc<AtomicI64>,
    /// The pool of the application, for the transactions of handlers.
    pub(super) transaction_pool: Arc<Connections<MySql>>,
    /// The statement that begins a handler's transaction.
    pub(super) begin: String,
}

/// The table as the store first saw it. Later changes to a session cannot redirect the statements to another table.
#[derive(Debug)]
pub(super) struct Resolved {
    pub(super) schema: String,
    pub(super) statements: Arc<Statements>,
    /// The database that the pool's connect options named.
    pub(super) connected_to: Option<String>,
    /// On MariaDB, the settings that can precede a single statement.
    pub(super) limits: Option<&'static str>,
    /// The maximum size of one message in bytes.
    pub(super) max_packet: usize,
    pub(super) receipts: Receipts,
    /// Whether the store is known to have the right to read receipts, if there are any.
    pub(super) sees_receipts: AtomicBool,
}

impl Table {
    /// Returns the name of the table for use in statements.
    pub(super) fn name(&self) -> String {
        match self.database(self.connections.application.connect_options().get_database()) {
            Some(database) => self.name_in(&database),
            None => format!("`{}`", self.table),
        }
    }

    pub(super) fn name_in(&self, database: &str) -> String {
        format!("`{}`.`{}`", database.replace('`', "``"), self.table)
    }

    /// Returns the database of the table, unless that is left to the first session. It moves with the connect options.
    pub(super) fn database(&self, connected_to: Option<&str>) -> Option<String> {
        self.schema.clone().or_else(|| match self.last_resolved()? {
            resolved if resolved.connected_to.as_deref() == connected_to => Some(resolved.schema.clone()),
            _ => connected_to.map(str::to_owned),
        })
    }

    /// Returns what is known about the table. Looks it up at first, and after the pool has moved to another database.
    pub(super) async fn resolve(&self) -> Result<Arc<Resolved>, StoreError> {
        match self.still_resolved() {
            Some(resolved) => Ok(resolved),
            // Boxed, because it is rare.
            None => Box::pin(self.look_up()).await,
        }
    }

    fn still_resolved(&self) -> Option<Arc<Resolved>> {
        let options = self.connections.application.connect_options();
        self.last_resolved().filter(|resolved| resolved.connected_to.as_deref() == options.get_database())
    }

    pub(super) fn last_resolved(&self) -> Option<Arc<Resolved>> {
        self.resolved.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the statements. The caller must have a connection of this table.
    pub(super) fn statements(&self) -> Arc<Statements> {
        Arc::clone(&self.last_resolved().expect(RESOLVED).statements)
    }

    /// Takes a connection that works.
    pub(super) async fn acquire(&self) -> Result<Session, StoreError> {
        self.resolve().await?;
        Ok(self.connections.acquire().await.map_err(|error| self.failed(error))?.hiding_values(self.hides_values))
    }

    /// Takes a connection for batches.
    pub(super) async fn acquire_untested(&self, purpose: Purpose) -> Result<Session, StoreError> {
        self.resolve().await?;
        Ok(self
            .connections
            .acquire_untested(purpose)
            .await
            .map_err(|error| self.failed(error))?
            .hiding_values(self.hides_values))
    }

    /// Takes an idle connection of the store, if the table is known.
    pub(super) async fn acquire_idle(&self) -> Option<Session> {
        self.still_resolved()?;
        Some(self.connections.acquire_idle().await?.hiding_values(self.hides_values))
    }

    /// Returns the time limit for statements, which is longer for long responses.
    pub(super) fn time_limit(&self, bytes: usize) -> Duration {
        self.statement_time.saturating_add(Duration::from_secs(bytes as u64 >> 20))
    }

    /// Returns `SETTINGS` or `LIMITS` with their values. The server's limits are a little longer than the store's, so
    /// the store decides when to give up.
    pub(super) fn with_limits(&self, settings: &str, time_limit: Duration) -> String {
        let seconds = time_limit.as_secs().saturating_add(2).min(MAX_SETTING_SECONDS);
        let seconds = Value::Number(seconds.cast_signed());
        fill(settings, [seconds, seconds])
    }

    /// Sends statements in one transaction and one round trip, retries them after a deadlock, and returns their
    /// replies.
    pub(super) async fn transact(
        &self,
        session: &mut Session,
        statements: &[impl Borrow<str> + Sync],
    ) -> Result<Vec<Reply>, StoreError> {
        let time_limit = self.time_limit(statements.iter().map(|statement| statement.borrow().len()).sum());
        let resolved = self.last_resolved().expect(RESOLVED);
        let (begun, text) = match (statements, resolved.limits) {
            // The commit is for sessions without `autocommit`.
            ([one], Some(limits)) => {
                let limits = self.with_limits(limits, time_limit);
                (0, format!("{limits}{}; {limits}{COMMIT}", one.borrow()))
            }
            _ => {
                let (settings, statements) = (self.with_limits(SETTINGS, time_limit), statements.join("; "));
                (BEGUN, format!("{settings}; {BEGIN}; {statements}; {COMMIT}; {RESTORE}"))
            }
        };
        if resolved.max_packet <= text.len() {
            // Not sent, because the server may close the connection before it reports that the message is too long.
            return Err(StoreError::rejected("the statement is longer than max_allowed_packet").with(Retry::SplitBatch));
        }
        let mut tries = 1;
        loop {
            match self.send(session, time_limit, text.clone()).await {
                Err(error) if error.retry() == Retry::Conflict && tries < MAX_TRIES => {
                    sleep(RETRY_DELAY * tries).await;
                    tries += 1;
                }
                outcome => {
                    session.is_busy &= outcome.is_err();
                    return outcome.map(|replies| replies.into_iter().skip(begun).collect());
                }
            }
        }
    }

    /// Sends statements, and leaves the session marked as busy. After an error, the transaction is rolled back or the
    /// connection is closed.
    pub(super) async fn send(
        &self,
        session: &mut Session,
        time_limit: Duration,
        statements: String,
    ) -> Result<Vec<Reply>, StoreError> {
        let (is_logged, connection) = (session.is_logged(), session.start()?);
        // A purge changes the settings in its first message and restores them in its second one.
        let is_set = statements.starts_with(SAVED) || statements.ends_with(RESTORE);
        let undo = if is_set { format!("{ROLLBACK}; {RESTORE}") } else { ROLLBACK.to_owned() };
        let outcome = timeout(time_limit, execute_hiding_values(connection, statements, is_logged)).await;
        let outcome = session.finish(outcome)?;
        session.is_busy = true;
        if outcome.is_err()
            && let Ok(connection) = session.start()
        {
            match timeout(self.statement_time, execute(connection, undo)).await {
                Ok(Ok(_)) => session.is_busy = false,
                _ => session.discard(),
            }
        }
        outcome.map_err(|error| self.failed(error))
    }

    /// Converts a database error into a store error.
    pub(super) fn failed(&self, error: Error) -> StoreError {
        let retry = match mysql_number(&error) {
            Some(NO_SUCH_TABLE) => {
                return StoreError::unavailable(missing("MySqlStore", &self.name(), Some(error)));
            }
            // Errors about a value.
            Some(PACKET_TOO_LARGE | DATA_TOO_LONG) => return StoreError::rejected(error).with(Retry::SplitBatch),
            Some(SIGNAL | ROW_REFERENCED | CONSTRAINT_FAILED | CHECK_VIOLATED | WRONG_VALUE) => Retry::SplitBatch,
            Some(LOCK_WAIT_TIMEOUT | LOCK_NOWAIT) => Retry::RowLocked,
            Some(DEADLOCK | CHECKREAD) => Retry::Conflict,
            _ if is_broken(&error) => Retry::Resend,
            _ => Retry::Never,
        };
        StoreError::unavailable(error).with(retry)
    }
}

/// Returns whether a value is too long, has no form in the character set of its column, or violates a check.
pub(super) fn is_about_values(error: &Error) -> bool {
    matches!(
        mysql_number(error),
        Some(PACKET_TOO_LARGE | DATA_TOO_LONG | WRONG_VALUE | CONSTRAINT_FAILED | CHECK_VIOLATED)
    )
}

/// Returns the number of the server's error.
pub(super) fn number_of(error: &StoreError) -> Option<u16> {
    cause(error).and_then(mysql_number)
}

const LOCK_WAIT_TIMEOUT: u16 = 1205;
/// MySQL's error for `nowait`.
const LOCK_NOWAIT: u16 = 3572;
const DEADLOCK: u16 = 1213;
const CHECKREAD: u16 = 1020;
pub(super) const NO_SUCH_TABLE: u16 = 1146;
const PACKET_TOO_LARGE: u16 = 1153;
const DATA_TOO_LONG: u16 = 1406;
const SIGNAL: u16 = 1644;
pub(super) const ROW_REFERENCED: u16 = 1451;
const CONSTRAINT_FAILED: u16 = 4025;
/// MySQL's error for a check.
const CHECK_VIOLATED: u16 = 3819;
const WRONG_VALUE: u16 = 1366;

pub(super) type Session = connections::Session<MySql>;
