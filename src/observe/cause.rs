//! Describes why a store call failed, without the error's message, in which a database may quote the key.

use std::{error::Error, io, iter};

use tokio::time::error::Elapsed;

use super::FailedCall;
use crate::store::StoreError;

const TOO_SLOW: &str = "no response before the timeout";
const POOL_CLOSED: &str = "the pool is closed";

/// Returns the cause of a call that ended with this kind of failure.
pub(super) fn cause(failure: &str, error: Option<&StoreError>) -> Option<String> {
    match (failure, error) {
        (_, Some(error)) => iter::successors(error.source(), |error| (**error).source()).find_map(describe),
        ("timeout", None) => Some(TOO_SLOW.to_owned()),
        _ => None,
    }
}

/// Returns whether a call ended only because its caller did: a client has disconnected, or the application is shutting
/// down and has closed its pool under a background task.
pub(super) fn is_routine(FailedCall { operation, failure, error, .. }: FailedCall<'_>) -> bool {
    let is_of_background = matches!(operation, "purge" | "list" | "lookup");
    failure == "cancelled" || is_of_background && cause(failure, error).is_some_and(|cause| cause == POOL_CLOSED)
}

fn describe(error: &(dyn Error + 'static)) -> Option<String> {
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    if let Some(cause) = error.downcast_ref().and_then(of_sqlx) {
        return Some(cause);
    }
    #[cfg(feature = "redis")]
    if let Some(error) = error.downcast_ref() {
        return Some(of_redis(error));
    }
    if error.is::<Elapsed>() {
        return Some(TOO_SLOW.to_owned());
    }
    Some(error.downcast_ref::<io::Error>()?.kind().to_string())
}

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
fn of_sqlx(error: &sqlx::Error) -> Option<String> {
    let words = match error {
        sqlx::Error::Database(error) => return of_database(&**error),
        sqlx::Error::PoolTimedOut => "the pool gave no connection in time",
        sqlx::Error::PoolClosed => POOL_CLOSED,
        sqlx::Error::Tls(_) => "TLS failed",
        sqlx::Error::Protocol(_) => "the server's reply cannot be parsed",
        _ => return None,
    };
    Some(words.to_owned())
}

/// Returns an SQLSTATE, with the error number on MySQL, or the result code of SQLite. The common ones are explained.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
fn of_database(error: &dyn sqlx::error::DatabaseError) -> Option<String> {
    let code = error.code()?;
    let meaning = match &*code {
        "57P01" | "57P02" | "57P03" => ": the server is stopping or starting, or has ended the session",
        "25006" | "8" => ": the database is read-only",
        "28000" | "28P01" => ": authentication failed",
        "42501" => ": a privilege is missing",
        "42P01" | "42S02" => ": a table is missing",
        "53100" | "13" => ": the disk is full",
        "53300" | "08004" => ": the server allows no more connections",
        "55P03" | "5" => ": a lock was held for too long",
        _ => "",
    };
    // Most MySQL errors share one SQLSTATE.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return Some(format!("SQLSTATE {code}, error {}{meaning}", error.number()));
    }
    Some(format!("{} {code}{meaning}", if code.len() == 5 { "SQLSTATE" } else { "SQLite code" }))
}

/// Returns the first word of the server's error, such as `LOADING` or `NOPERM`, or what happened to the connection.
#[cfg(feature = "redis")]
fn of_redis(error: &redis::RedisError) -> String {
    let words = match error.code() {
        Some(code) => return format!("Redis error {code}"),
        None if error.is_connection_refusal() => "connection refused",
        None if error.is_timeout() => "timed out",
        None if error.is_connection_dropped() => "connection lost",
        None => error.category(),
    };
    words.to_owned()
}
