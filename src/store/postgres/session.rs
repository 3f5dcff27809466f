//! Connections to the database: how statements are sent, and what errors mean.

use std::{
    mem,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicI64},
    },
    time::Duration,
};

use sqlx::{AssertSqlSafe, Connection, Error, Postgres, postgres::PgRow};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use super::{
    protocol::{Protocol, Value, execute},
    statements::{Statement, Statements},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        code,
        connections::{self, Connections, Purpose},
        missing,
        receipts::Receipts,
        rows::micros,
        server::{MAX_TRIES, RETRY_DELAY, is_broken},
    },
};

/// How long a call waits for a locked row, in milliseconds. After that it is retried outside of the batches.
pub(super) const LOCK_TIMEOUT_MS: i64 = 50;

/// The same limit for each call of a batch that met a locked row. It is shorter because all other calls wait.
pub(super) const SPLIT_LOCK_TIMEOUT_MS: i64 = 10;

/// A table and the connections to its database.
#[derive(Debug, Clone)]
pub(super) struct Table {
    pub(super) connections: Arc<Connections<Postgres>>,
    pub(super) schema: Option<String>,
    pub(super) table: String,
    pub(super) protocol: Protocol,
    pub(super) statement_time: Duration,
    pub(super) hides_values: bool,
    /// What the first call found out about the table.
    pub(super) resolved: Arc<OnceCell<Resolved>>,
    /// When the store last gave up on a statement, which the server may still be running.
    pub(super) timed_out: Arc<Mutex<Option<Instant>>>,
    /// The `purge_at` that the purge has reached, in microseconds since 1970. 0 if it has reached the end.
    pub(super) purge_cursor: Arc<AtomicI64>,
    /// The pool of the application, for the transactions of handlers.
    pub(super) transaction_pool: Arc<Connections<Postgres>>,
    /// The statement that begins a handler's transaction.
    pub(super) begin: String,
    /// Whether the sessions of handlers could take another role. Unknown before the first transaction.
    pub(super) takes_roles: Arc<Mutex<Option<bool>>>,
    /// The statement that lets the session of a handler write again, or `None` if a pooler shares sessions, which must
    /// then stay as they are. Unknown before the first transaction.
    pub(super) restore_writes: Arc<OnceLock<Option<&'static str>>>,
}

/// The table as the store first saw it. Later changes to a session cannot redirect the statements to another table.
#[derive(Debug)]
pub(super) struct Resolved {
    pub(super) name: String,
    pub(super) statements: Statements,
    /// Whether the store can call its [function](super::function).
    pub(super) has_function: AtomicBool,
    pub(super) receipts: Receipts,
    /// Whether transactions are serializable by default. Known once the table of receipts is found.
    pub(super) is_serializable: AtomicBool,
}

impl Table {
    /// Returns the name of the table for use in statements.
    pub(super) fn name(&self) -> String {
        match (self.resolved.get(), &self.schema) {
            (Some(resolved), _) => resolved.name.clone(),
            (None, Some(schema)) => format!("\"{schema}\".\"{}\"", self.table),
            (None, None) => format!("\"{}\"", self.table),
        }
    }

    pub(super) fn missing(&self, source: Option<Error>) -> StoreError {
        StoreError::unavailable(missing("PostgresStore", &self.name(), source))
    }

    /// Returns what is known about the table. The first call looks it up.
    pub(super) async fn resolve(&self) -> Result<&Resolved, StoreError> {
        self.resolved.get_or_try_init(|| self.look_up()).await
    }

    /// Returns the statements. The caller must have a connection of this table.
    pub(super) fn statements(&self) -> &Statements {
        &self.resolved.get().expect("a connection is taken after the table was resolved").statements
    }

    /// Takes a connection that works.
    pub(super) async fn acquire(&self) -> Result<Session, StoreError> {
        self.resolve().await?;
        self.terminate_timed_out(self.connections.acquire().await).await
    }

    /// Takes a connection for batches.
    pub(super) async fn acquire_untested(&self, purpose: Purpose) -> Result<Session, StoreError> {
        self.resolve().await?;
        self.terminate_timed_out(self.connections.acquire_untested(purpose).await).await
    }

    /// Takes an idle connection of the store, if the table is known.
    pub(super) async fn acquire_idle(&self) -> Result<Option<Session>, StoreError> {
        if self.resolved.initialized()
            && let Some(session) = self.connections.acquire_idle().await
        {
            return self.terminate_timed_out(Ok(session)).await.map(Some);
        }
        Ok(None)
    }

    /// Prepares a connection for use. If the store gave up on a statement earlier, this first ends it on the server.
    async fn terminate_timed_out(&self, acquired: Result<Session, Error>) -> Result<Session, StoreError> {
        let mut session = acquired.map_err(|error| self.failed(error))?.hiding_values(self.hides_values);
        let timed_out = *self.timed_out.lock().unwrap_or_else(PoisonError::into_inner);
        if timed_out.is_some_and(|at| at.elapsed() / 2 < self.statement_time) {
            let age = [Value::Integers(vec![micros(self.statement_time)])];
            let end = execute(session.start()?, self.protocol, &self.statements().terminate_timed_out, &age);
            let ended = timeout(self.statement_time, end).await;
            // Some roles may not do this, and then the statement just ends later.
            drop(session.finish(ended)?);
        }
        Ok(session)
    }

    /// Sends a statement in a transaction of its own, which `begin` starts. The inner error is that of the database.
    pub(super) async fn fetch_in_transaction(
        &self,
        begin: String,
        time_limit: Duration,
        statement: fn(&Statements) -> &Statement,
        values: &[Value<'_>],
    ) -> Result<Result<Vec<PgRow>, Error>, StoreError> {
        let mut session = self.acquire().await?;
        let (protocol, connection) = (self.protocol.hiding_values(session.is_logged()), session.start()?);
        let fetched = timeout(time_limit, async {
            let mut transaction = connection.begin_with(AssertSqlSafe(begin)).await?;
            let rows = execute(&mut transaction, protocol, statement(self.statements()), values).await;
            // After an error this rolls back. It is awaited, so the next statement finds the rows unlocked.
            let ended = transaction.commit().await;
            rows.and_then(|rows| ended.map(|()| rows))
        })
        .await;
        session.finish(fetched)
    }

    /// Sends a statement within the time limit, and retries it after a conflict. Closes a connection that is late or
    /// unusable.
    pub(super) async fn fetch(
        &self,
        session: &mut Session,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<PgRow>, StoreError> {
        let (protocol, connection) = (self.protocol.hiding_values(session.is_logged()), session.start()?);
        let in_progress = InProgress(self);
        let with_retries = async {
            let mut tries = 1;
            loop {
                match execute(connection, protocol, statement, values).await {
                    Err(error) if is_conflict(&error) && tries < MAX_TRIES => {
                        sleep(RETRY_DELAY * tries).await;
                        tries += 1;
                    }
                    outcome => return outcome,
                }
            }
        };
        let outcome = timeout(self.time_limit(values), with_retries).await;
        let outcome = session.finish(outcome)?;
        mem::forget(in_progress);
        outcome.map_err(|error| self.failed(error))
    }

    /// Returns the time limit for a statement, which is longer for long responses.
    fn time_limit(&self, values: &[Value<'_>]) -> Duration {
        let bytes = |value: &Value<'_>| match value {
            Value::Blobs(blobs) => blobs.iter().map(|blob| blob.len() as u64).sum(),
            _ => 0,
        };
        self.statement_time.saturating_add(Duration::from_secs(values.iter().map(bytes).sum::<u64>() >> 20))
    }

    /// Converts a database error into a store error.
    pub(super) fn failed(&self, error: Error) -> StoreError {
        if is_broken(&error) {
            return StoreError::unavailable(error).with(Retry::Resend);
        }
        let Some(code) = code(&error) else { return StoreError::unavailable(error) };
        match (&code[..2], &*code) {
            (_, "42P01" | "3F000") => self.missing(Some(error)),
            (_, "55P03") => StoreError::unavailable(error).with(Retry::RowLocked),
            (_, "40001" | "40P01") => StoreError::unavailable(error).with(Retry::Conflict),
            // Insufficient resources, operator intervention, a damaged server, or missing objects or rights. These
            // affect every call.
            ("53" | "57" | "58" | "XX" | "42" | "3F" | "3D" | "28", _) => StoreError::unavailable(error),
            // Errors about a value.
            ("54", _) if is_about_values(&error) => StoreError::rejected(error).with(Retry::SplitBatch),
            ("22" | "23", _) => StoreError::rejected(error).with(Retry::SplitBatch),
            _ => StoreError::unavailable(error).with(Retry::SplitBatch),
        }
    }
}

/// Returns whether the statement did nothing and may succeed next time, as after a serialization failure or a deadlock.
fn is_conflict(error: &Error) -> bool {
    code(error).is_some_and(|code| ["40001", "40P01"].contains(&&*code))
}

/// Returns whether a value has no form in the encoding of the database, is too long, or violates a check or an index.
pub(super) fn is_about_values(error: &Error) -> bool {
    match code(error).as_deref() {
        Some("22P05" | "22021" | "22001") => true,
        // Without a constraint, a partition is missing or the server has run out of transaction numbers.
        Some("23514" | "23505" | "54000") => {
            error.as_database_error().is_some_and(|error| error.constraint().is_some())
        }
        _ => false,
    }
}

/// Returns whether the role of the session lacks a right.
pub(super) fn is_forbidden(error: &Error) -> bool {
    code(error).is_some_and(|code| code == "42501")
}

pub(super) type Session = connections::Session<Postgres>;

/// A statement that the server has not responded to yet. If this is dropped, the store has given up on the statement,
/// and the next connection ends it on the server.
struct InProgress<'a>(&'a Table);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        *self.0.timed_out.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}
