//! Tells from a sqlx error whether trying again can help, on PostgreSQL, MySQL and SQLite.
//!
//! A handler whose transaction hits a deadlock should answer 503, because the client's retry will probably succeed. One
//! that has a typo in its SQL should answer 500. [`is_transient`] makes that distinction. Each database reports the
//! cause in its own way, and this file has a function that reads each kind of code:
//!
//! | database | code | example for a conflict |
//! | --- | --- | --- |
//! | PostgreSQL | an SQLSTATE of five characters | `40P01` |
//! | MySQL and MariaDB | an error number, and a less precise SQLSTATE | 1213 |
//! | SQLite | a numeric result code | 5 |
//!
//! The lists here concern a retry of the whole request. Whether a store resends one of its own statements is decided by
//! other lists, in `retries.rs`.

use std::{error::Error as StdError, fmt, iter};

use sqlx::Error;

use crate::store::StoreError;

/// The length of an SQLSTATE. Its first two characters are its class.
pub(super) const SQLSTATE_LENGTH: usize = 5;

/// The PostgreSQL errors after which a retry may succeed.
const TRANSIENT_SQLSTATES: &[&str] = &[
    "25006", // read_only_sql_transaction
    "25P02", // in_failed_sql_transaction
    "26000", // invalid_sql_statement_name, after a pooler has switched connections
    "40001", // serialization_failure
    "40P01", // deadlock_detected
    "42P05", // duplicate_prepared_statement, after a pooler has switched connections
    "55P03", // lock_not_available
];

/// The classes of PostgreSQL errors after which a retry may succeed.
const TRANSIENT_SQLSTATE_CLASSES: &[&str] = &[
    "08", // connection exception
    "28", // invalid authorization specification
    "53", // insufficient resources
    "57", // operator intervention
];

/// The classes of MySQL and MariaDB errors after which a retry may succeed.
#[cfg(feature = "mysql")]
const TRANSIENT_CLASSES_ON_MYSQL: &[&str] = &[
    "08", // connection exception
    "28", // invalid authorization specification
];

/// The errors of MySQL and MariaDB after which a retry may succeed, each with the server's name for it.
#[cfg(feature = "mysql")]
const TRANSIENT_ON_MYSQL: &[u16] = &[
    1020, // ER_CHECKREAD
    1021, // ER_DISK_FULL
    1040, // ER_CON_COUNT_ERROR
    1041, // ER_OUT_OF_RESOURCES
    1053, // ER_SERVER_SHUTDOWN
    1079, // ER_SHUTDOWN_COMPLETE
    1114, // ER_RECORD_FILE_FULL
    1129, // ER_HOST_IS_BLOCKED
    1130, // ER_HOST_NOT_PRIVILEGED
    1135, // ER_CANT_CREATE_THREAD
    1158, // ER_NET_READ_ERROR
    1159, // ER_NET_READ_INTERRUPTED
    1160, // ER_NET_ERROR_ON_WRITE
    1161, // ER_NET_WRITE_INTERRUPTED
    1203, // ER_TOO_MANY_USER_CONNECTIONS
    1205, // ER_LOCK_WAIT_TIMEOUT
    1213, // ER_LOCK_DEADLOCK
    1226, // ER_USER_LIMIT_REACHED
    1290, // ER_OPTION_PREVENTS_STATEMENT
    1317, // ER_QUERY_INTERRUPTED
    1412, // ER_TABLE_DEF_CHANGED
    1461, // ER_MAX_PREPARED_STMT_COUNT_REACHED
    1613, // ER_XA_RBTIMEOUT
    1614, // ER_XA_RBDEADLOCK
    1615, // ER_NEED_REPREPARE
    1637, // ER_TOO_MANY_CONCURRENT_TRXS
    1689, // ER_LOCK_ABORTED
    1792, // ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION
    1820, // ER_MUST_CHANGE_PASSWORD
    1836, // ER_READ_ONLY_MODE
    1862, // ER_MUST_CHANGE_PASSWORD_LOGIN
    1927, // ER_CONNECTION_KILLED (MariaDB)
    1969, // ER_STATEMENT_TIMEOUT (MariaDB)
    3024, // ER_QUERY_TIMEOUT (MySQL)
    3058, // ER_USER_LOCK_DEADLOCK
    3101, // ER_TRANSACTION_ROLLBACK_DURING_COMMIT (MySQL)
    3118, // ER_ACCOUNT_HAS_BEEN_LOCKED (MySQL)
    3169, // ER_SESSION_WAS_KILLED (MySQL)
    3572, // ER_LOCK_NOWAIT (MySQL)
    3955, // ER_USER_ACCESS_DENIED_FOR_USER_ACCOUNT_BLOCKED_BY_PASSWORD_LOCK (MySQL)
    4031, // ER_CLIENT_INTERACTION_TIMEOUT (MySQL)
    4150, // ER_USER_IS_BLOCKED (MariaDB)
    4151, // ER_ACCOUNT_HAS_BEEN_LOCKED (MariaDB)
];

/// The primary result codes of SQLite after which a retry may succeed.
#[cfg(feature = "sqlite")]
const TRANSIENT_ON_SQLITE: &[u32] = &[
    5,  // SQLITE_BUSY
    6,  // SQLITE_LOCKED
    7,  // SQLITE_NOMEM
    9,  // SQLITE_INTERRUPT
    10, // SQLITE_IOERR
    13, // SQLITE_FULL
    14, // SQLITE_CANTOPEN
    15, // SQLITE_PROTOCOL
];

/// Returns whether a retry of the whole transaction may succeed. That is the case after a serialization failure, a
/// deadlock, a lock timeout, a broken or rejected connection, or with an exhausted pool.
pub(super) fn is_transient(error: &Error) -> bool {
    // The order matters. MySQL's errors have an SQLSTATE too, and must not be looked up in PostgreSQL's lists below.
    #[cfg(feature = "sqlite")]
    if let Some(code) = sqlite_primary_code(error) {
        return TRANSIENT_ON_SQLITE.contains(&code);
    }

    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        return has_sqlstate_class(error, TRANSIENT_CLASSES_ON_MYSQL) || TRANSIENT_ON_MYSQL.contains(&number);
    }

    #[cfg(feature = "postgres")]
    if is_fatal(error) {
        return true;
    }

    if let Some(sqlstate) = sqlstate(error) {
        return TRANSIENT_SQLSTATES.contains(&sqlstate.as_str())
            || has_sqlstate_class(error, TRANSIENT_SQLSTATE_CLASSES);
    }

    matches!(
        error,
        Error::Io(_)
            | Error::Tls(_)
            | Error::Protocol(_)
            | Error::PoolTimedOut
            | Error::PoolClosed
            | Error::WorkerCrashed
    )
}

/// Decides whose fault it is that a *claim* has failed, which is the write that reserves an idempotency key for a
/// request.
///
/// A store error that is *rejected* tells the client not to retry, and one that is *unavailable* invites a retry. A
/// claim counts as rejected only if the database refuses the request's own key or scope (its tenant or user), for
/// example as too long. `is_about_values` recognizes those errors. An operator can fix any other cause, such as a
/// missing partition or a failing trigger, so a rejection for such a cause becomes unavailable.
pub(crate) fn failed_claim(error: StoreError, is_about_values: fn(&Error) -> bool) -> StoreError {
    let Some(database_error) = cause(&error) else { return error };

    if is_about_values(database_error) {
        error.into_rejected()
    } else if error.is_rejected() {
        error.into_unavailable()
    } else {
        error
    }
}

/// Returns the database error that caused a store error.
pub(crate) fn cause(error: &StoreError) -> Option<&Error> {
    let mut causes = iter::successors(error.source(), |&cause| cause.source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// Returns whether PostgreSQL ended the session with this error.
#[cfg(feature = "postgres")]
fn is_fatal(error: &Error) -> bool {
    use sqlx::postgres::{PgDatabaseError, PgSeverity};

    let reply = error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    reply.is_some_and(|reply| matches!(reply.severity(), PgSeverity::Fatal | PgSeverity::Panic))
}

/// Returns whether a PostgreSQL session's role lacks a privilege.
#[cfg(feature = "postgres")]
pub(crate) fn is_forbidden(error: &Error) -> bool {
    const INSUFFICIENT_PRIVILEGE: &str = "42501";

    sqlstate(error).is_some_and(|sqlstate| sqlstate == INSUFFICIENT_PRIVILEGE)
}

/// Returns advice if a connection has failed because sqlx has no TLS library.
pub(crate) fn missing_tls(error: &Error) -> Option<&'static str> {
    let lacks_library = matches!(error, Error::Tls(cause) if cause.to_string().contains("built without TLS"));
    lacks_library.then_some("TLS needs the feature `tls-rustls` of tower-idempotency")
}

/// Returns the SQLSTATE of an error.
pub(crate) fn sqlstate(error: &Error) -> Option<String> {
    let code = error.as_database_error()?.code()?;
    if code.len() != SQLSTATE_LENGTH || !code.is_ascii() {
        return None;
    }
    Some(code.into_owned())
}

/// Returns whether the SQLSTATE of an error belongs to one of `classes`.
pub(super) fn has_sqlstate_class(error: &Error, classes: &[&str]) -> bool {
    let Some(sqlstate) = sqlstate(error) else { return false };
    classes.iter().any(|class| sqlstate.starts_with(class))
}

/// Returns the extended result code of a SQLite error.
#[cfg(feature = "sqlite")]
pub(crate) fn sqlite_code(error: &Error) -> Option<u32> {
    let error = error.as_database_error()?;
    error.try_downcast_ref::<sqlx::sqlite::SqliteError>()?;
    error.code()?.parse().ok()
}

/// Returns the primary result code of a SQLite error, which is the low byte of its extended code. The other bytes only
/// say where the error happened.
#[cfg(feature = "sqlite")]
pub(crate) fn sqlite_primary_code(error: &Error) -> Option<u32> {
    sqlite_code(error).map(|code| code & 0xff)
}

/// Returns the error number of MySQL or MariaDB.
#[cfg(feature = "mysql")]
pub(crate) fn mysql_number(error: &Error) -> Option<u16> {
    let reply = error.as_database_error()?.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>()?;
    Some(reply.number())
}

/// A database error with advice for the developer.
#[derive(Debug)]
pub(crate) struct Explained {
    /// The advice is kept as text, because a failing `main` prints the `Debug` output of its error.
    pub(crate) advice: String,
    /// The error from the database, if there was one.
    pub(crate) source: Option<Error>,
}

impl fmt::Display for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.advice)
    }
}

impl StdError for Explained {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_ref().map(|source| source as _)
    }
}
