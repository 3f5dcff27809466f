//! The SQLSTATE codes that the store reacts to, named as in the appendix "PostgreSQL Error Codes" of the manual.
//!
//! The codes that the store's own server-side functions raise are in [`function`](super::function).

use sqlx::Error;

use crate::store::sql::sqlstate;

pub(super) const FEATURE_NOT_SUPPORTED: &str = "0A000";
pub(super) const STRING_DATA_RIGHT_TRUNCATION: &str = "22001";
pub(super) const CHARACTER_NOT_IN_REPERTOIRE: &str = "22021";
pub(super) const UNTRANSLATABLE_CHARACTER: &str = "22P05";
pub(super) const UNIQUE_VIOLATION: &str = "23505";
pub(super) const CHECK_VIOLATION: &str = "23514";
pub(super) const ACTIVE_SQL_TRANSACTION: &str = "25001";
pub(super) const READ_ONLY_SQL_TRANSACTION: &str = "25006";
pub(super) const NO_ACTIVE_SQL_TRANSACTION: &str = "25P01";
pub(super) const INVALID_CURSOR_NAME: &str = "34000";
pub(super) const INVALID_SCHEMA_NAME: &str = "3F000";
pub(super) const SERIALIZATION_FAILURE: &str = "40001";
pub(super) const DEADLOCK_DETECTED: &str = "40P01";
pub(super) const UNDEFINED_FUNCTION: &str = "42883";
pub(super) const UNDEFINED_TABLE: &str = "42P01";
pub(super) const DUPLICATE_PREPARED_STATEMENT: &str = "42P05";
pub(super) const PROGRAM_LIMIT_EXCEEDED: &str = "54000";
pub(super) const LOCK_NOT_AVAILABLE: &str = "55P03";
pub(super) const QUERY_CANCELED: &str = "57014";

/// The classes of errors. A class is the first two characters of a code.
pub(super) mod class {
    pub(crate) const DATA_EXCEPTION: &str = "22";
    pub(crate) const INTEGRITY_CONSTRAINT_VIOLATION: &str = "23";
    pub(crate) const INVALID_AUTHORIZATION_SPECIFICATION: &str = "28";
    pub(crate) const INVALID_CATALOG_NAME: &str = "3D";
    pub(crate) const INVALID_SCHEMA_NAME: &str = "3F";
    pub(crate) const SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION: &str = "42";
    pub(crate) const INSUFFICIENT_RESOURCES: &str = "53";
    pub(crate) const PROGRAM_LIMIT_EXCEEDED: &str = "54";
    pub(crate) const OPERATOR_INTERVENTION: &str = "57";
    pub(crate) const SYSTEM_ERROR: &str = "58";
    pub(crate) const INTERNAL_ERROR: &str = "XX";
}

/// Returns whether the server has reported the error with this SQLSTATE.
pub(super) fn has_code(error: &Error, expected: &str) -> bool {
    sqlstate(error).as_deref() == Some(expected)
}
