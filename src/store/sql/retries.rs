//! Tells from an error of PostgreSQL or MySQL whether a store should try again, and sets limits for that.
//!
//! This file only classifies errors. The stores' retry loops and `connections` act on the result:
//!
//! | function | example | what the store does about it |
//! | --- | --- | --- |
//! | [`is_broken`] | the server has restarted | discards the connection, because a new one may work |
//! | [`is_read_only`] | the server has become a replica | the same, because a new connection may reach the primary |
//! | [`is_connection_limit`] | the server allows no more logins | waits for a connection that is already open |
//!
//! PostgreSQL identifies an error by its SQLSTATE, whose first two characters are its *class*. MySQL has more precise
//! error numbers, so each function looks at those first. A *pooler* is a proxy such as PgBouncer.

use std::time::Duration;

use sqlx::Error;

#[cfg(feature = "mysql")]
use super::errors::mysql_number;
use super::errors::{has_sqlstate_class, sqlstate};

/// The maximum number of tries after serialization failures, deadlocks, or concurrent inserts and deletes of a row.
pub(crate) const MAX_TRIES: u32 = 5;

/// The delay before the second try. Each further delay is longer by this amount.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The SQLSTATE class of connection exceptions.
const CONNECTION_EXCEPTION: &str = "08";

/// The SQLSTATE `read_only_sql_transaction`.
const READ_ONLY_TRANSACTION: &str = "25006";

/// The errors with which PostgreSQL ends a session.
const SESSION_ENDED_ON_POSTGRES: &[&str] = &[
    "25P03", // idle_in_transaction_session_timeout
    "25P04", // transaction_timeout
    "57P01", // admin_shutdown
    "57P02", // crash_shutdown
    "57P05", // idle_session_timeout
];

/// The SQLSTATE classes in which PostgreSQL and its poolers report a connection limit.
const LIMIT_CLASSES_ON_POSTGRES: &[&str] = &[
    "08", // PgBouncer, which reports every refusal as 08P01
    "53", // PostgreSQL itself
    "XX", // Supabase's pooler, which uses XX000
];

/// The errors with which MySQL and MariaDB end a session.
#[cfg(feature = "mysql")]
const SESSION_ENDED_ON_MYSQL: &[u16] = &[
    1053, // ER_SERVER_SHUTDOWN
    1927, // ER_CONNECTION_KILLED (MariaDB)
    3169, // ER_SESSION_WAS_KILLED (MySQL)
    4031, // ER_CLIENT_INTERACTION_TIMEOUT (MySQL)
];

/// The errors with which MySQL and MariaDB refuse a login because a limit is reached.
#[cfg(feature = "mysql")]
const LIMIT_ON_MYSQL: &[u16] = &[
    1040, // ER_CON_COUNT_ERROR
    1041, // ER_OUT_OF_RESOURCES
    1135, // ER_CANT_CREATE_THREAD
    1203, // ER_TOO_MANY_USER_CONNECTIONS
    1226, // ER_USER_LIMIT_REACHED
];

/// The errors with which MySQL and MariaDB reject a write on a read-only server or session.
#[cfg(feature = "mysql")]
const READ_ONLY_ON_MYSQL: &[u16] = &[
    1290, // ER_OPTION_PREVENTS_STATEMENT
    1792, // ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION
    1836, // ER_READ_ONLY_MODE
];

/// Returns whether the connection broke or was ended by the server, so that a new connection may work.
///
/// A read-only connection counts as broken, because after a failover a new connection may reach the new primary.
pub(crate) fn is_broken(error: &Error) -> bool {
    if is_read_only(error) {
        return true;
    }

    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        return SESSION_ENDED_ON_MYSQL.contains(&number);
    }

    match sqlstate(error) {
        Some(sqlstate) => {
            sqlstate.starts_with(CONNECTION_EXCEPTION) || SESSION_ENDED_ON_POSTGRES.contains(&sqlstate.as_str())
        }
        None => matches!(error, Error::Io(_)),
    }
}

/// Returns whether a login may have been refused because the server or a pooler allows no more connections.
///
/// The result is never true for wrong credentials, because repeating those can lock the account. It is true for all
/// other refusals of a pooler.
pub(crate) fn is_connection_limit(error: &Error) -> bool {
    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        return LIMIT_ON_MYSQL.contains(&number);
    }

    // A pooler has one SQLSTATE for all refusals, so only the message tells them apart.
    let message = error.to_string().to_lowercase();
    let is_about_credentials = message.contains("authentication") || message.contains("password");
    has_sqlstate_class(error, LIMIT_CLASSES_ON_POSTGRES) && !is_about_credentials
}

/// Returns whether a write was rejected because the server or the session is read-only.
pub(crate) fn is_read_only(error: &Error) -> bool {
    #[cfg(feature = "mysql")]
    if let Some(number) = mysql_number(error) {
        return READ_ONLY_ON_MYSQL.contains(&number);
    }

    sqlstate(error).is_some_and(|sqlstate| sqlstate == READ_ONLY_TRANSACTION)
}
