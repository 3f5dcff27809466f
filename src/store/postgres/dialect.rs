//! What the code that PostgreSQL shares with MySQL needs to know about PostgreSQL.
//!
//! That code is generic over a [`Dialect`], which [`PgDialect`] implements. The dialect prepares each connection, and
//! answers two main questions:
//!
//! * Where is the table? The store's first call *resolves* it: it looks up the table's schema on the server, and builds
//!   all statements for that name. The result is kept in [`Resolved`].
//! * What should happen after an error? The writes of concurrent requests, the *calls*, share one statement, the
//!   *batch*. So one bad value or one locked row can fail many requests, and the error has to say what to do:
//!
//! | error | [`Retry`] |
//! | --- | --- |
//! | a broken connection | `Resend`: send the calls once more, unless that is unsafe |
//! | a lock timeout | `RowLocked`: find the call with the locked row, and let it wait alone |
//! | a deadlock or a serialization failure | `Conflict`: try a few more times |
//! | one that every call would get, such as a full disk or a missing table | `Never` |
//! | any other error of the server | `SplitBatch`: send each call alone |

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use sqlx::{AssertSqlSafe, Error, PgConnection, Postgres};
use tokio::sync::OnceCell;

use super::{
    app_session::IF_READ_ONLY,
    function::UsableFunctions,
    handler_sessions::HandlerSessions,
    protocol::Protocol,
    session::Session,
    sqlstate::{self, class},
    statements::{Statements, TAG},
    timed_out::{self, LastTimeout},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        explain_missing_table,
        receipts::Receipts,
        retries::is_broken,
        server::{self, Dialect},
        sqlstate,
    },
};

const DEFAULT_PURGE_TIME: Duration = Duration::from_secs(1);

/// The store's table on PostgreSQL, with its settings and its connections.
pub(super) type Table = server::Table<PgDialect>;

/// The settings and the state that only a PostgreSQL store has. Clones of the store share the state.
#[derive(Clone)]
pub(super) struct PgDialect {
    pub(super) protocol: Protocol,
    /// The timeout for one statement that deletes expired rows.
    pub(super) purge_time: Duration,
    /// What the store's first call has found out about the table.
    pub(super) resolved: Arc<OnceCell<Arc<Resolved>>>,
    /// When a statement last timed out, which the server may still be running.
    pub(super) last_timeout: Arc<LastTimeout>,
    /// What the store has learned about the sessions in which handlers' transactions run.
    pub(super) handler_sessions: Arc<HandlerSessions>,
}

/// What the store knows about its table, once it has looked the table up on the server.
///
/// A *receipt* is a row that proves that one of the application's transactions has committed. The flags only choose
/// between forms of SQL, and publish no other data, so they are `Relaxed`.
#[derive(Debug)]
pub(super) struct Resolved {
    /// The quoted name of the table with its schema, so that a changed search path cannot redirect a statement.
    pub(super) name: String,
    pub(super) statements: Statements,
    /// Whether the store can call the optional [function](super::function) that stores a response.
    pub(super) has_complete_function: AtomicBool,
    /// Whether the store can call the function that inserts a receipt.
    pub(super) has_receipt_function: AtomicBool,
    /// Whether the store can call the two functions that switch roles around a receipt.
    pub(super) has_role_functions: AtomicBool,
    /// Whether the receipts table exists, and the calls that wait to read it.
    pub(super) receipts: Receipts,
    /// Whether transactions are serializable by default. This is known once the receipts table was found.
    pub(super) is_serializable: AtomicBool,
}

impl PgDialect {
    pub(super) fn new() -> Self {
        Self {
            protocol: Protocol::Prepared,
            purge_time: DEFAULT_PURGE_TIME,
            resolved: Arc::default(),
            last_timeout: Arc::default(),
            handler_sessions: Arc::default(),
        }
    }
}

impl Resolved {
    /// Creates the state for the table with this quoted name. `role` is the role of the store's sessions.
    pub(super) fn new(name: String, role: &str, functions: &UsableFunctions) -> Self {
        Self {
            statements: Statements::new(&name, role),
            name,
            has_complete_function: AtomicBool::new(functions.complete),
            has_receipt_function: AtomicBool::new(functions.receipt),
            has_role_functions: AtomicBool::new(functions.roles),
            receipts: Receipts::default(),
            is_serializable: AtomicBool::new(false),
        }
    }

    pub(super) fn set_functions(&self, functions: &UsableFunctions) {
        self.has_complete_function.store(functions.complete, Relaxed);
        self.has_receipt_function.store(functions.receipt, Relaxed);
        self.has_role_functions.store(functions.roles, Relaxed);
    }
}

impl Table {
    /// Returns the statements for this table. The caller must already have acquired a connection through the table.
    pub(super) fn statements(&self) -> &Statements {
        let resolved = self.dialect.resolved.get().expect("a connection is taken after the table was resolved");
        &resolved.statements
    }

    /// Returns the error that says that the table does not exist, and how to create it.
    pub(super) fn missing_table_error(&self, source: Option<Error>) -> StoreError {
        StoreError::unavailable(explain_missing_table("PostgresStore", &self.name(), source))
    }
}

impl Dialect for PgDialect {
    type Database = Postgres;
    type Resolved = Resolved;

    fn name(table: &Table) -> String {
        if let Some(resolved) = table.dialect.resolved.get() {
            return resolved.name.clone();
        }
        match &table.schema {
            Some(schema) => format!("\"{schema}\".\"{}\"", table.unqualified_name),
            None => format!("\"{}\"", table.unqualified_name),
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

    fn prepare(table: &Table, session: &mut Session) -> impl Future<Output = Result<(), StoreError>> + Send {
        timed_out::terminate_timed_out(table, session)
    }

    async fn can_write(connection: &mut PgConnection) -> Result<bool, Error> {
        let select_if_read_only = AssertSqlSafe(format!("{TAG} select {IF_READ_ONLY}"));
        let rows = sqlx::raw_sql(select_if_read_only).fetch_all(connection).await?;
        Ok(rows.is_empty())
    }

    fn convert_error(table: &Table, error: Error) -> StoreError {
        if is_broken(&error) {
            return StoreError::unavailable(error).with_retry(Retry::Resend);
        }
        let Some(code) = sqlstate(&error) else {
            return StoreError::unavailable(error);
        };

        match code.as_str() {
            sqlstate::UNDEFINED_TABLE | sqlstate::INVALID_SCHEMA_NAME => table.missing_table_error(Some(error)),
            sqlstate::LOCK_NOT_AVAILABLE => StoreError::unavailable(error).with_retry(Retry::RowLocked),
            sqlstate::SERIALIZATION_FAILURE | sqlstate::DEADLOCK_DETECTED => {
                StoreError::unavailable(error).with_retry(Retry::Conflict)
            }
            // The first two of the five characters of a SQLSTATE are its class.
            _ => convert_by_class(&code[..2], error),
        }
    }

    /// Returns whether a value cannot be represented in the database's encoding, is too long, or violates a check or an
    /// index.
    fn is_about_values(error: &Error) -> bool {
        let Some(code) = sqlstate(error) else { return false };
        match code.as_str() {
            sqlstate::UNTRANSLATABLE_CHARACTER
            | sqlstate::CHARACTER_NOT_IN_REPERTOIRE
            | sqlstate::STRING_DATA_RIGHT_TRUNCATION => true,
            // These codes have other causes too, such as a missing partition or a server that has run out of
            // transaction IDs. Only an error that names a constraint is about the value.
            sqlstate::CHECK_VIOLATION | sqlstate::UNIQUE_VIOLATION | sqlstate::PROGRAM_LIMIT_EXCEEDED => {
                error.as_database_error().is_some_and(|error| error.constraint().is_some())
            }
            _ => false,
        }
    }
}

/// The classes of errors that do not depend on a call's values, so that splitting its batch would not help.
const CLASSES_THAT_FAIL_EVERY_CALL: [&str; 8] = [
    class::INSUFFICIENT_RESOURCES,
    class::OPERATOR_INTERVENTION,
    class::SYSTEM_ERROR,
    class::INTERNAL_ERROR,
    class::SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION,
    class::INVALID_SCHEMA_NAME,
    class::INVALID_CATALOG_NAME,
    class::INVALID_AUTHORIZATION_SPECIFICATION,
];

/// Converts a database error whose exact SQLSTATE needs no special treatment.
fn convert_by_class(error_class: &str, error: Error) -> StoreError {
    if CLASSES_THAT_FAIL_EVERY_CALL.contains(&error_class) {
        return StoreError::unavailable(error);
    }

    // "Rejected" tells the caller that the same value will always fail. "Unavailable" lets it try again later.
    let rejects_value = match error_class {
        class::DATA_EXCEPTION | class::INTEGRITY_CONSTRAINT_VIOLATION => true,
        class::PROGRAM_LIMIT_EXCEEDED => PgDialect::is_about_values(&error),
        _ => false,
    };
    let error = if rejects_value { StoreError::rejected(error) } else { StoreError::unavailable(error) };

    // A single call may have caused the error, and it must not fail the other calls of its batch.
    error.with_retry(Retry::SplitBatch)
}
