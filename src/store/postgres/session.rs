//! Sends statements on a PostgreSQL connection, and classifies their errors.

use std::{
    mem,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Postgres, postgres::PgRow};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use super::{
    function::Usable,
    protocol::{Protocol, Value, execute},
    statements::{Statement, Statements, TAG, handlers::IF_READ_ONLY},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        code, connections, missing,
        receipts::Receipts,
        retries::{MAX_TRIES, RETRY_DELAY, is_broken},
        rows::micros,
        server::{self, Dialect},
    },
};

/// How long a call waits for a locked row, in milliseconds. After that it is retried outside of the batches.
pub(super) const LOCK_TIMEOUT_MS: i64 = 50;

/// The lock timeout for each part of a batch that hit a locked row. It is shorter, because all other calls are waiting.
pub(super) const SPLIT_LOCK_TIMEOUT_MS: i64 = 10;

pub(super) type Table = server::Table<PgDialect>;
pub(super) type Session = connections::Session<Postgres>;

/// The state that is specific to a PostgreSQL store.
#[derive(Clone)]
pub(super) struct PgDialect {
    pub(super) protocol: Protocol,
    pub(super) purge_time: Duration,
    /// What the first call found out about the table.
    pub(super) resolved: Arc<OnceCell<Arc<Resolved>>>,
    /// When a statement last timed out. The server may still be running that statement.
    timed_out: Arc<Mutex<Option<Instant>>>,
    /// Whether handlers' sessions can switch to another role. This is unknown before the first transaction.
    pub(super) takes_roles: Arc<Mutex<Option<bool>>>,
    /// The statement that lets a handler's session write again. It is `None` if a pooler shares the sessions, which
    /// must then stay unchanged. This is unknown before the first transaction.
    pub(super) restore_writes: Arc<OnceLock<Option<&'static str>>>,
    /// Whether handlers' transactions default to repeatable read or serializable.
    pub(super) has_snapshots: Arc<AtomicBool>,
}

/// What the store knows about its table.
#[derive(Debug)]
pub(super) struct Resolved {
    pub(super) name: String,
    pub(super) statements: Statements,
    /// Whether the store can call each of its [functions](super::function).
    pub(super) has_complete_function: AtomicBool,
    pub(super) has_receipt_function: AtomicBool,
    pub(super) has_role_functions: AtomicBool,
    pub(super) receipts: Receipts,
    /// Whether transactions are serializable by default. Known once the receipts table is found.
    pub(super) is_serializable: AtomicBool,
}

impl Resolved {
    pub(super) fn set_functions(&self, usable: &Usable) {
        self.has_complete_function.store(usable.complete, Relaxed);
        self.has_receipt_function.store(usable.receipt, Relaxed);
        self.has_role_functions.store(usable.roles, Relaxed);
    }
}

impl PgDialect {
    pub(super) fn new() -> Self {
        Self {
            protocol: Protocol::Prepared,
            purge_time: Duration::from_secs(1),
            resolved: Arc::default(),
            timed_out: Arc::default(),
            takes_roles: Arc::default(),
            restore_writes: Arc::default(),
            has_snapshots: Arc::default(),
        }
    }
}

impl Dialect for PgDialect {
    type Database = Postgres;
    type Resolved = Resolved;

    fn name(table: &Table) -> String {
        match (table.dialect.resolved.get(), &table.schema) {
            (Some(resolved), _) => resolved.name.clone(),
            (None, Some(schema)) => format!("\"{schema}\".\"{}\"", table.table),
            (None, None) => format!("\"{}\"", table.table),
        }
    }

    async fn resolve(table: &Table) -> Result<Arc<Resolved>, StoreError> {
        table.dialect.resolved.get_or_try_init(|| table.look_up()).await.cloned()
    }

    fn is_resolved(table: &Table) -> bool {
        table.dialect.resolved.initialized()
    }

    fn unresolve(&mut self) {
        self.resolved = Arc::default();
    }

    fn receipts(resolved: &Resolved) -> &Receipts {
        &resolved.receipts
    }

    /// If an earlier statement has timed out, this terminates that statement on the server.
    async fn prepare(table: &Table, session: &mut Session) -> Result<(), StoreError> {
        let timed_out = *table.dialect.timed_out.lock().unwrap_or_else(PoisonError::into_inner);
        if timed_out.is_some_and(|at| at.elapsed() / 2 < table.statement_time) {
            let age = [Value::Integers(vec![micros(table.statement_time)])];
            let end = execute(session.start()?, table.dialect.protocol, &table.statements().terminate_timed_out, &age);
            let ended = timeout(table.statement_time, end).await;
            // Some roles lack the privilege for this, in which case the statement just ends later.
            drop(session.finish(ended)?);
        }
        Ok(())
    }

    async fn can_write(connection: &mut PgConnection) -> Result<bool, Error> {
        Ok(sqlx::raw_sql(AssertSqlSafe(format!("{TAG} select {IF_READ_ONLY}"))).fetch_all(connection).await?.is_empty())
    }

    fn failed(table: &Table, error: Error) -> StoreError {
        if is_broken(&error) {
            return StoreError::unavailable(error).with(Retry::Resend);
        }
        let Some(code) = code(&error) else { return StoreError::unavailable(error) };
        match (&code[..2], &*code) {
            (_, "42P01" | "3F000") => table.missing(Some(error)),
            (_, "55P03") => StoreError::unavailable(error).with(Retry::RowLocked),
            (_, "40001" | "40P01") => StoreError::unavailable(error).with(Retry::Conflict),
            // Insufficient resources, operator intervention, a damaged server, or missing objects or privileges. These
            // affect every call.
            ("53" | "57" | "58" | "XX" | "42" | "3F" | "3D" | "28", _) => StoreError::unavailable(error),
            // Errors about a value.
            ("54", _) if Self::is_about_values(&error) => StoreError::rejected(error).with(Retry::SplitBatch),
            ("22" | "23", _) => StoreError::rejected(error).with(Retry::SplitBatch),
            _ => StoreError::unavailable(error).with(Retry::SplitBatch),
        }
    }

    /// Returns whether a value cannot be represented in the database's encoding, is too long, or violates a check or an
    /// index.
    fn is_about_values(error: &Error) -> bool {
        match code(error).as_deref() {
            Some("22P05" | "22021" | "22001") => true,
            // If the error names no constraint, a partition is missing or the server has run out of transaction IDs.
            Some("23514" | "23505" | "54000") => {
                error.as_database_error().is_some_and(|error| error.constraint().is_some())
            }
            _ => false,
        }
    }
}

impl Table {
    pub(super) fn missing(&self, source: Option<Error>) -> StoreError {
        StoreError::unavailable(missing("PostgresStore", &self.name(), source))
    }

    /// Returns the statements. The caller must already have acquired a connection through this table.
    pub(super) fn statements(&self) -> &Statements {
        &self.dialect.resolved.get().expect("a connection is taken after the table was resolved").statements
    }

    /// Sends a statement in its own transaction, which `begin` starts. The inner error is the database's error.
    pub(super) async fn fetch_in_transaction(
        &self,
        mut session: Session,
        begin: String,
        time_limit: Duration,
        statement: fn(&Statements) -> &Statement,
        values: &[Value<'_>],
    ) -> Result<Result<Vec<PgRow>, Error>, StoreError> {
        let protocol = self.dialect.protocol.hiding_values(session.is_logged());
        let connection = session.start()?;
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

    /// Sends a statement with a timeout, and retries it after a conflict. Closes the connection if it times out or is
    /// unusable.
    pub(super) async fn fetch(
        &self,
        session: &mut Session,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<PgRow>, StoreError> {
        let protocol = self.dialect.protocol.hiding_values(session.is_logged());
        let connection = session.start()?;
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

    /// Returns the timeout for a statement, which is longer for large responses.
    fn time_limit(&self, values: &[Value<'_>]) -> Duration {
        let bytes = |value: &Value<'_>| match value {
            Value::Blobs(blobs) => blobs.iter().map(|blob| blob.len() as u64).sum(),
            _ => 0,
        };
        self.statement_time.saturating_add(Duration::from_secs(values.iter().map(bytes).sum::<u64>() >> 20))
    }
}

/// Returns whether the statement did nothing and may succeed next time, as after a serialization failure or a deadlock.
fn is_conflict(error: &Error) -> bool {
    code(error).is_some_and(|code| ["40001", "40P01"].contains(&&*code))
}

/// A statement that the server has not responded to yet. If this is dropped, the statement counts as timed out, and the
/// next connection terminates it on the server.
struct InProgress<'a>(&'a Table);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        *self.0.dialect.timed_out.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}
