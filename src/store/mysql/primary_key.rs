//! Builds the SQL that selects or locks rows of the store's table by their primary key.
//!
//! Each row (a *record*) belongs to one idempotency key in one *scope*, which is the user or tenant that sent the key.
//! These two form the primary key. A scope may be stored escaped or hashed, so statements take both values from a
//! [`PrimaryKey`], and never directly from a [`RecordId`].

use std::borrow::Cow;

use sqlx::mysql::MySqlRow;

use super::protocol::{Message, Value};
use crate::{
    fingerprint::hex,
    store::{
        RecordId, StoreError, Token,
        sql::rows::{Columns, stored_id},
    },
};

// `from_row` relies on the statements of `lookups` and `purge` to select these two columns first.
const SCOPE_COLUMN: usize = 0;
const KEY_COLUMN: usize = 1;

/// The scope and the idempotency key of a record, as the table stores them.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct PrimaryKey<'a> {
    scope: Cow<'a, [u8]>,
    key: Cow<'a, [u8]>,
}

impl<'a> PrimaryKey<'a> {
    /// Converts an ID into its stored form. This allocates only if the scope has to be escaped or hashed.
    pub(super) fn of(id: &'a RecordId) -> Self {
        let (scope, key) = stored_id(id);
        let scope = match scope {
            Cow::Borrowed(unchanged) => Cow::Borrowed(unchanged.as_bytes()),
            Cow::Owned(escaped) => Cow::Owned(escaped.into_bytes()),
        };
        Self { scope, key: Cow::Borrowed(key.as_bytes()) }
    }

    /// Reads the primary key from the first two columns of a row.
    pub(super) fn from_row(row: &MySqlRow) -> Result<Self, StoreError> {
        let scope = row.bytes(SCOPE_COLUMN)?.unwrap_or_default();
        let key = row.bytes(KEY_COLUMN)?.unwrap_or_default();
        Ok(Self { scope: Cow::Owned(scope), key: Cow::Owned(key) })
    }

    /// Returns the value of the column `scope`.
    pub(super) fn scope(&self) -> Value<'_> {
        Value::Bytes(&self.scope)
    }

    /// Returns the value of the column `idempotency_key`.
    pub(super) fn key(&self) -> Value<'_> {
        Value::Bytes(&self.key)
    }
}

/// Returns an idempotency key under which a transaction can park a row. The row must be gone or renamed by the commit.
///
/// The key cannot collide with a real one, because no client can send a key with a NUL. `token` is the random ID of the
/// row's owner, which keeps the keys of different rows apart.
pub(super) fn temporary_key(token: Token) -> String {
    format!("\0{}", hex(token.as_uuid().as_bytes()))
}

/// Continues the last statement of a message with the condition that matches exactly these records.
pub(super) fn append_condition(message: Message, records: &[PrimaryKey<'_>]) -> Message {
    // An `in` list is the fastest form, but MariaDB has two problems with it. It scans the whole table to delete a list
    // of one record. And it finds no rows if the values are parts of a session variable instead of literals, as they
    // are in a message that hides its values from logs.
    let can_use_in_list = records.len() != 1 && !message.hides_values();
    if can_use_in_list {
        message
            .append_text("(scope, idempotency_key) in (")
            .append_list(records, ", ", |message, record| message.append("(?, ?)", &[record.scope(), record.key()]))
            .append_text(")")
    } else {
        message
            .append_text("(")
            .append_list(records, " or ", |message, record| {
                message.append("scope = ? and idempotency_key = ?", &[record.scope(), record.key()])
            })
            .append_text(")")
    }
}

/// Adds a statement that locks a record, and fails at once if another transaction has locked it.
///
/// Callers put this before a write, which would otherwise wait a second (the store's `innodb_lock_wait_timeout`).
pub(super) fn add_lock(message: Message, id: &RecordId) -> Message {
    let message = message.statement("select 1 from {table} where ", &[]);
    append_condition(message, &[PrimaryKey::of(id)]).append_text(" for update nowait")
}
