//! Interprets SQLite's result codes, and converts its errors into store errors.
//!
//! [`Table::to_store_error`] answers three questions about the failure of one of the store's own statements:
//!
//! * **Is it the call's fault?** A value that SQLite refuses is `rejected`, because sending it again cannot help.
//!   Anything else, such as a full disk, is `unavailable`.
//! * **Could other calls have succeeded?** The writes of concurrent requests share one transaction, a *batch*, so one
//!   bad call fails them all. `Retry::SplitBatch` has each of them resent on its own.
//! * **What can an operator do?** SQLite's messages are terse, so known causes get advice.
//!
//! A *primary* result code names the kind of error. An *extended* code adds detail in its higher bytes.

use std::{fmt::Display, path::Path};

use sqlx::Error;

use super::table::Table;
use crate::store::{
    StoreError, diagnosed,
    error::Retry,
    sql::{Explained, explain_missing_table, sqlite_code, sqlite_primary_code},
};

// The primary result codes, as <https://www.sqlite.org/rescode.html> names them without `SQLITE_`.
const ERROR: u32 = 1;
const BUSY: u32 = 5;
const LOCKED: u32 = 6;
const READONLY: u32 = 8;
const IOERR: u32 = 10;
const CORRUPT: u32 = 11;
const FULL: u32 = 13;
const CANTOPEN: u32 = 14;
const TOOBIG: u32 = 18;
const CONSTRAINT: u32 = 19;
const MISMATCH: u32 = 20;
const NOTADB: u32 = 26;

// The extended result codes.
const CONSTRAINT_CHECK: u32 = 275;
const CONSTRAINT_UNIQUE: u32 = 2067;

const URL_ADVICE: &str = "the database cannot be opened; its path looks like a URL. Pass a file's path, such as \
    `shop.db`, or create a `SqlitePool` from the URL and call `SqliteStore::new`";

impl Table {
    /// Converts a database error into a store error.
    pub(super) fn to_store_error(&self, error: Error) -> StoreError {
        match sqlite_primary_code(&error) {
            Some(ERROR) if message_starts_with(&error, "no such table") => {
                StoreError::unavailable(explain_missing_table("SqliteStore", &self.quoted_name(), Some(error)))
            }
            // Any other general error probably comes from a trigger that someone has added, which may fail for only one
            // call of a batch.
            Some(ERROR) => StoreError::unavailable(error).with_retry(Retry::SplitBatch),
            Some(TOOBIG | CONSTRAINT | MISMATCH) => StoreError::rejected(error).with_retry(Retry::SplitBatch),
            // A path is not printable if it looks like a URL, which may contain a password.
            Some(CANTOPEN) if self.printable_path().is_none() => {
                StoreError::unavailable(Explained { advice: URL_ADVICE.to_owned(), source: Some(error) })
            }
            _ => self.unavailable(error),
        }
    }

    /// Converts an error that concerns the whole database, and adds advice if its cause is known.
    fn unavailable(&self, error: Error) -> StoreError {
        if let Some(problem) = describe_problem(&error, self.path()) {
            let path = self.printable_path().unwrap_or(Path::new("file"));
            let advice = format!("the database {} {problem}", path.display());
            return StoreError::unavailable(Explained { advice, source: Some(error) });
        }

        match error {
            // The problem comes from `misconfigured`, and is already written for an operator.
            Error::Configuration(problem) => StoreError::unavailable(problem),
            other => StoreError::unavailable(other),
        }
    }
}

/// Returns what an error says about the database file, as words that follow the file's name.
fn describe_problem(error: &Error, file: &Path) -> Option<&'static str> {
    if matches!(error, Error::PoolTimedOut) {
        return Some("is locked; a handler's transaction or another write of this process takes too long");
    }

    let problem = match sqlite_primary_code(error)? {
        BUSY | LOCKED => "is locked; another connection has held its write lock for too long",
        READONLY => "cannot be written; the file, its directory or the connection is read-only",
        IOERR => "could not be read or written",
        CORRUPT => {
            "is damaged; run `pragma integrity_check`, and keep the file, because a backup lacks the newest keys"
        }
        FULL => "cannot be written; the disk is full",
        CANTOPEN if !has_directory(file) => "cannot be opened; its directory does not exist",
        CANTOPEN => {
            "cannot be opened; check that it exists, and that this process can read and write it and its directory"
        }
        NOTADB => "is not a SQLite database",
        _ => return None,
    };
    Some(problem)
}

/// Returns whether the directory of a file exists. A bare file name is in the current directory.
fn has_directory(file: &Path) -> bool {
    file.parent().is_none_or(|directory| directory.as_os_str().is_empty() || directory.is_dir())
}

/// Turns a problem that a check or a migration has found into a sqlx error, so that those need only one error type.
pub(super) fn misconfigured(problem: impl Display) -> Error {
    Error::Configuration(diagnosed(problem.to_string()).into())
}

/// Returns whether another connection holds the lock.
pub(super) fn is_busy(error: &Error) -> bool {
    matches!(sqlite_primary_code(error), Some(BUSY | LOCKED))
}

/// Returns whether a value is too long, or violates a check or a unique index.
pub(super) fn is_about_values(error: &Error) -> bool {
    matches!(sqlite_code(error), Some(TOOBIG | CONSTRAINT_CHECK | CONSTRAINT_UNIQUE))
}

/// Returns whether a statement has named a savepoint that does not exist.
pub(super) fn is_savepoint_missing(error: &Error) -> bool {
    message_starts_with(error, "no such savepoint")
}

/// Returns whether an error comes from the file, the disk or the connection itself, so that the connection should be
/// closed. A lock or a rejected statement leaves it usable.
pub(super) fn may_have_broken_connection(error: &Error) -> bool {
    !matches!(sqlite_primary_code(error), Some(BUSY | LOCKED | ERROR | TOOBIG | CONSTRAINT | MISMATCH))
}

/// Returns whether SQLite's message starts with `prefix`. Many different errors share the result code [`ERROR`].
fn message_starts_with(error: &Error, prefix: &str) -> bool {
    error.as_database_error().is_some_and(|error| error.message().starts_with(prefix))
}
