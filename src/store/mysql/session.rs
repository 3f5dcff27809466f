//! Connections to the database: how statements are sent, and what errors mean.
//!
//! Statements are sent as text, several in one round trip. Their values are hexadecimal or decimal literals, which mean
//! the same in every server mode and character set. So nothing has to be prepared, and proxies do not have to keep
//! prepared statements.

use std::{
    borrow::Borrow,
    fmt::Write,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, atomic::AtomicI64},
    time::Duration,
};

use futures_core::Stream;
use sqlx::{AssertSqlSafe, Either, Error, MySql, MySqlConnection, MySqlPool, mysql::MySqlRow};
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};

use super::statements::{BEGIN, BEGUN, COMMIT, LIMITS, RESTORE, ROLLBACK, Resolved, SAVED, SETTINGS, Statements};
use crate::{
    fingerprint::hex,
    store::{
        StoreError,
        error::Retry,
        sql::{
            missing, mysql_number,
            server::{self, Connections, MAX_TRIES, RETRY_DELAY, TIMED_OUT, is_broken},
        },
    },
};

/// The longest time that a server setting accepts, in seconds.
const MAX_SETTING_SECONDS: u64 = 365 * 24 * 60 * 60;

/// A table and the connections to its database.
#[derive(Debug, Clone)]
pub(super) struct Table {
    pub(super) connections: Arc<Connections<MySql>>,
    pub(super) schema: Option<String>,
    pub(super) table: String,
    pub(super) statement_time: Duration,
    /// What the first call found out about the table.
    pub(super) resolved: Arc<OnceCell<Resolved>>,
    /// The `purge_at` that the purge has reached, in microseconds since 1970. 0 if it has reached the end.
    pub(super) purge_cursor: Arc<AtomicI64>,
    /// The pool of the application, for the transactions of handlers.
    pub(super) transaction_pool: MySqlPool,
    /// The statement that begins a handler's transaction.
    pub(super) begin: String,
}

impl Table {
    /// Returns what is known about the table. The first call looks it up.
    pub(super) async fn resolve(&self) -> Result<&Resolved, StoreError> {
        self.resolved.get_or_try_init(|| self.check()).await
    }

    /// Returns the statements. The caller must have a connection of this table.
    pub(super) fn statements(&self) -> &Statements {
        &self.resolved.get().expect("a connection is taken after the table was resolved").statements
    }

    /// Takes a connection that works.
    pub(super) async fn acquire(&self) -> Result<Session, StoreError> {
        self.resolve().await?;
        Ok(Session::new(self.connections.acquire().await.map_err(|error| self.failed(error))?))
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
        let is_mariadb = self.resolve().await?.is_mariadb;
        let (begun, text) = match statements {
            // The commit is for sessions without `autocommit`.
            [one] if is_mariadb => {
                let limits = self.with_limits(LIMITS, time_limit);
                (0, format!("{limits}{}; {limits}{COMMIT}", one.borrow()))
            }
            _ => {
                let (settings, statements) = (self.with_limits(SETTINGS, time_limit), statements.join("; "));
                (BEGUN, format!("{settings}; {BEGIN}; {statements}; {COMMIT}; {RESTORE}"))
            }
        };
        if self.resolve().await?.max_packet <= text.len() {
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
        let Some(connection) = &mut session.connection else {
            return Err(StoreError::unavailable("the connection has already failed").with(Retry::Resend));
        };
        session.is_busy = true;
        // A purge changes the settings in its first message and restores them in its second one.
        let is_set = statements.starts_with(SAVED) || statements.ends_with(RESTORE);
        let undo = if is_set { format!("{ROLLBACK}; {RESTORE}") } else { ROLLBACK.to_owned() };
        let outcome = timeout(time_limit, execute(connection, statements)).await;
        let error = match outcome {
            Ok(Ok(replies)) => return Ok(replies),
            Ok(Err(error)) => error,
            Err(_) => {
                session.close();
                return Err(StoreError::unavailable(TIMED_OUT));
            }
        };
        let is_rolled_back = error.as_database_error().is_some() && !is_broken(&error) && {
            let end = timeout(self.statement_time, execute(connection, undo));
            end.await.is_ok_and(|ended| ended.is_ok())
        };
        session.is_busy = false;
        if !is_rolled_back {
            session.close();
        }
        if is_broken(&error) {
            self.connections.close_idle();
        }
        Err(self.failed(error))
    }

    /// Converts a database error into a store error.
    pub(super) fn failed(&self, error: Error) -> StoreError {
        let retry = match mysql_number(&error) {
            Some(NO_SUCH_TABLE) => {
                return StoreError::unavailable(missing("MySqlStore", &self.name(), Some(error)));
            }
            // Errors about a value.
            Some(PACKET_TOO_LARGE | DATA_TOO_LONG) => return StoreError::rejected(error).with(Retry::SplitBatch),
            Some(SIGNAL | ROW_REFERENCED | CONSTRAINT_FAILED) => Retry::SplitBatch,
            Some(LOCK_WAIT_TIMEOUT | LOCK_NOWAIT) => Retry::RowLocked,
            Some(DEADLOCK | CHECKREAD) => Retry::Conflict,
            _ if is_broken(&error) => Retry::Resend,
            _ => Retry::Never,
        };
        StoreError::unavailable(error).with(retry)
    }
}

const LOCK_WAIT_TIMEOUT: u16 = 1205;
/// MySQL's error for `nowait`.
const LOCK_NOWAIT: u16 = 3572;
const DEADLOCK: u16 = 1213;
const CHECKREAD: u16 = 1020;
const NO_SUCH_TABLE: u16 = 1146;
const PACKET_TOO_LARGE: u16 = 1153;
const DATA_TOO_LONG: u16 = 1406;
const SIGNAL: u16 = 1644;
const ROW_REFERENCED: u16 = 1451;
const CONSTRAINT_FAILED: u16 = 4025;

pub(super) type Session = server::Session<MySql>;

/// The reply to one statement.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) affected: u64,
    pub(super) rows: Vec<MySqlRow>,
}

/// Sends statements, and returns one reply for each.
pub(super) async fn execute(connection: &mut MySqlConnection, statements: String) -> Result<Vec<Reply>, Error> {
    let mut stream = sqlx::raw_sql(AssertSqlSafe(statements)).fetch_many(connection);
    let mut replies = vec![Reply::default()];
    while let Some(item) = poll_fn(|context| Pin::new(&mut stream).poll_next(context)).await {
        match item? {
            Either::Left(done) => {
                if let Some(reply) = replies.last_mut() {
                    reply.affected = done.rows_affected();
                }
                replies.push(Reply::default());
            }
            Either::Right(row) => {
                if let Some(reply) = replies.last_mut() {
                    reply.rows.push(row);
                }
            }
        }
    }
    replies.pop();
    Ok(replies)
}

/// Replaces the placeholders of a statement by values, in order.
pub(super) fn fill<'a>(statement: &str, values: impl IntoIterator<Item = Value<'a>>) -> String {
    let mut text = String::with_capacity(statement.len() + 256);
    let mut parts = statement.split('?');
    text.push_str(parts.next().unwrap_or_default());
    let mut values = values.into_iter();
    for part in parts {
        if let Some(value) = values.next() {
            value.write(&mut text);
        }
        text.push_str(part);
    }
    text
}

/// A value in a statement.
#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    Bytes(&'a [u8]),
    Number(i64),
}

impl Value<'_> {
    pub(super) fn write(self, text: &mut String) {
        match self {
            Self::Bytes(bytes) => {
                let _ = write!(text, "x'{}'", hex(bytes));
            }
            Self::Number(number) => {
                let _ = write!(text, "{number}");
            }
        }
    }
}

/// Appends a condition for some records to a statement.
///
/// A single record is not written as a list, because MariaDB would then scan the whole table to delete it.
pub(super) fn where_ids<'a>(statement: &str, mut ids: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let values = |(scope, key): (&'a [u8], &'a [u8])| [Value::Bytes(scope), Value::Bytes(key)];
    if ids.len() == 1 {
        let id = ids.next().into_iter().flat_map(values);
        return format!("{statement}{}", fill("scope = ? and idempotency_key = ?", id));
    }
    let mut text = format!("{statement}(scope, idempotency_key) in (");
    for (number, id) in ids.enumerate() {
        text.push_str(if number == 0 { "" } else { ", " });
        text.push_str(&fill("(?, ?)", values(id)));
    }
    text.push(')');
    text
}
