//! Decides from the number of a MySQL or MariaDB error whether the failed call is tried again, and how.
//!
//! The store sends the writes of many requests in one transaction, a *batch*, so one bad row fails them all. `dialect`
//! converts each error with [`classify`], whose [`Retry`] tells `batch` and `session` how to save the others:
//!
//! | cause                            | `Retry`      | what the store does                                     |
//! | -------------------------------- | ------------ | ------------------------------------------------------- |
//! | the server rejects one row       | `SplitBatch` | resends each call alone, so that only the bad one fails |
//! | another session has locked a row | `RowLocked`  | resends smaller groups, until the locked row is alone   |
//! | a deadlock or a similar conflict | `Conflict`   | resends the same statements a few times                 |
//! | the connection broke             | `Resend`     | resends each call once, unless it is a release          |
//! | anything else                    | `Never`      | returns the error                                       |
//!
//! An error number that only one statement expects is declared beside that statement.

use sqlx::Error;

use crate::store::{
    StoreError,
    error::Retry,
    sql::{cause, mysql_number, retries::is_broken},
};

pub(super) const NO_SUCH_TABLE: u16 = 1146;
/// The user lacks a privilege on a table.
pub(super) const TABLE_ACCESS_DENIED: u16 = 1142;

const LOCK_WAIT_TIMEOUT: u16 = 1205;
/// MySQL's error for a locked row under `nowait`.
const LOCK_NOWAIT: u16 = 3572;
const DEADLOCK: u16 = 1213;
/// A row has changed since the transaction read it (`ER_CHECKREAD`).
const ROW_CHANGED: u16 = 1020;

const PACKET_TOO_LARGE: u16 = 1153;
const DATA_TOO_LONG: u16 = 1406;
/// A value cannot be represented in the character set of its column.
const WRONG_VALUE: u16 = 1366;
const CHECK_VIOLATED_ON_MARIADB: u16 = 4025;
const CHECK_VIOLATED_ON_MYSQL: u16 = 3819;
/// A `signal` statement, such as one in a trigger, has raised an error.
const SIGNAL: u16 = 1644;
/// A foreign key forbids the change of a row.
pub(super) const ROW_REFERENCED: u16 = 1451;

/// Returns the number of the server's error that has caused a store error.
pub(super) fn error_number(error: &StoreError) -> Option<u16> {
    cause(error).and_then(mysql_number)
}

/// Converts a database error into a store error that says how its call may be retried.
pub(super) fn classify(error: Error) -> StoreError {
    let retry = match mysql_number(&error) {
        // A value that is too long will never fit, so this call is `rejected` for good. All other errors are
        // `unavailable`, which means that they may pass.
        Some(PACKET_TOO_LARGE | DATA_TOO_LONG) => return StoreError::rejected(error).with_retry(Retry::SplitBatch),
        // These errors concern one row, so the other calls of the batch may succeed.
        Some(SIGNAL | ROW_REFERENCED | CHECK_VIOLATED_ON_MARIADB | CHECK_VIOLATED_ON_MYSQL | WRONG_VALUE) => {
            Retry::SplitBatch
        }
        Some(LOCK_WAIT_TIMEOUT | LOCK_NOWAIT) => Retry::RowLocked,
        Some(DEADLOCK | ROW_CHANGED) => Retry::Conflict,
        _ => {
            if is_broken(&error) {
                Retry::Resend
            } else {
                Retry::Never
            }
        }
    };
    StoreError::unavailable(error).with_retry(retry)
}

/// Returns whether the server has rejected a value as too long, as invalid text, or because it violates a check.
pub(super) fn is_about_values(error: &Error) -> bool {
    matches!(
        mysql_number(error),
        Some(PACKET_TOO_LARGE | DATA_TOO_LONG | WRONG_VALUE | CHECK_VIOLATED_ON_MARIADB | CHECK_VIOLATED_ON_MYSQL)
    )
}
