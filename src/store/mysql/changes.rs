//! Changes a record, the row of one idempotency key, after its request has ended.
//!
//! | change             | state of the record | effect                                        |
//! | ------------------ | ------------------- | --------------------------------------------- |
//! | `Change::Erase`    | has a response      | replaces the response, but the key stays used |
//! | `Change::Forget`   | has a response      | deletes the row, so the key counts as new     |
//! | `Change::Amend`    | has a response      | sets a new token, response and expiry         |
//! | [`keep_abandoned`] | its request died    | sets how long the row stays                   |
//!
//! The key may be used again between the caller's read and its change. So the caller passes the record's *token*, the
//! random ID of the request that wrote it. If the token differs now, nothing changes, and the result is `Lost`.
//!
//! These writes are rare, so each has its own transaction. That locks the row first, and fails at once if the row is
//! already locked, after which `ServerStore` tries again.
//!
//! In the SQL, each `?` and `{at}` takes the next value from the function below it. `{at}` means now plus that value.

use std::time::Duration;

use super::{
    dialect::Table,
    primary_key::{PrimaryKey, add_lock, temporary_key},
    protocol::{Message, Reply, Value},
    session::Session,
};
use crate::{
    response::StoredResponse,
    store::{Fenced, RecordId, StoreError, Token, lifetime::purge_after, sql::server::Change},
};

/// Erases, forgets or amends the response of a completed record.
pub(super) async fn change_completed(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    change: &Change,
) -> Result<Fenced, StoreError> {
    let message = add_lock(table.message(session), id);
    let message = match change {
        Change::Erase(replacement) => add_erase(message, id, token, replacement),
        Change::Forget => add_forget(message, id, token),
        Change::Amend { token: new_token, response, retention } => {
            add_amend(message, id, token, *new_token, response, *retention)
        }
    };

    let replies = table.transact(session, message).await?;
    Ok(result_of_change(&replies))
}

/// Makes an abandoned record expire `kept_for` after `lease_until`.
///
/// A running request keeps moving `lease_until` forward. A record is abandoned if that time has passed without a
/// response, as after a crash.
pub(super) async fn keep_abandoned(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    kept_for: Duration,
) -> Result<Fenced, StoreError> {
    let message = add_lock(table.message(session), id);
    let message = add_keep_abandoned(message, id, token, kept_for);

    let replies = table.transact(session, message).await?;
    Ok(result_of_change(&replies))
}

/// Reads the result by position. Each message must start with the lock, followed by the statement that tests the token.
fn result_of_change(replies: &[Reply]) -> Fenced {
    match replies {
        [_lock, change, ..] if change.affected > 0 => Fenced::Applied,
        _ => Fenced::Lost,
    }
}

/// Adds the statements that replace the response of a locked record, and remove its receipts.
///
/// Receipts are rows of a second table that hold the results of the handler's transactions. The user may lack the
/// privilege to delete them, but the foreign key deletes them with their record. So the record is copied, the original
/// is deleted, and the copy takes its key. A single `replace` would not work, because it leaves the receipts behind in
/// MySQL 9.6 and newer.
fn add_erase(message: Message, id: &RecordId, token: Token, replacement: &StoredResponse) -> Message {
    let original = PrimaryKey::of(id);
    let key_of_copy = temporary_key(token);

    let message = add_copy(message, &original, token, &key_of_copy, replacement);
    let message = add_delete_original(message, &original, token);
    add_rename_copy(message, &original, &key_of_copy)
}

/// Copies a completed record, and gives the copy another key and another response.
const COPY: &str = "insert into {table} (scope, idempotency_key, status, attempt, token, request_hash, \
    response_status, response_body, created_at, updated_at, lease_until, expires_at, purge_at) \
    select scope, ?, status, attempt, token, request_hash, \
    response_status, ?, created_at, utc_timestamp(6), lease_until, expires_at, purge_at from {table} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'COMPLETED' and expires_at > utc_timestamp(6)";

fn add_copy(
    message: Message,
    original: &PrimaryKey<'_>,
    token: Token,
    key_of_copy: &str,
    replacement: &StoredResponse,
) -> Message {
    let values = [
        Value::text(key_of_copy),
        Value::Bytes(replacement.as_encoded()), // response_body
        original.scope(),
        original.key(),
        Value::token(&token),
    ];
    message.statement(COPY, &values)
}

/// Removes the original of a [`COPY`], even if it has expired since it was copied.
const DELETE_ORIGINAL: &str = "delete from {table} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'COMPLETED'";

fn add_delete_original(message: Message, original: &PrimaryKey<'_>, token: Token) -> Message {
    message.statement(DELETE_ORIGINAL, &[original.scope(), original.key(), Value::token(&token)])
}

/// Gives a [`COPY`] the key of its original.
const RENAME_COPY: &str = "update {table} set idempotency_key = ? where scope = ? and idempotency_key = ?";

fn add_rename_copy(message: Message, original: &PrimaryKey<'_>, key_of_copy: &str) -> Message {
    message.statement(RENAME_COPY, &[original.key(), original.scope(), Value::text(key_of_copy)])
}

/// Removes a completed record.
const FORGET: &str = "delete from {table} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'COMPLETED' and expires_at > utc_timestamp(6)";

fn add_forget(message: Message, id: &RecordId, token: Token) -> Message {
    let record = PrimaryKey::of(id);
    message.statement(FORGET, &[record.scope(), record.key(), Value::token(&token)])
}

/// Gives a completed record a new token, response and retention.
const AMEND: &str = "update {table} set token = ?, response_status = ?, response_body = ?, \
    expires_at = {at}, purge_at = {at}, updated_at = utc_timestamp(6) \
    where scope = ? and idempotency_key = ? and token = ? and status = 'COMPLETED' and expires_at > utc_timestamp(6)";

fn add_amend(
    message: Message,
    id: &RecordId,
    old_token: Token,
    new_token: Token,
    response: &StoredResponse,
    retention: Duration,
) -> Message {
    let record = PrimaryKey::of(id);
    let values = [
        Value::token(&new_token),
        Value::status_of(response),
        Value::Bytes(response.as_encoded()),
        Value::duration(retention), // expires_at
        Value::duration(retention), // purge_at
        record.scope(),
        record.key(),
        Value::token(&old_token),
    ];
    message.statement(AMEND, &values)
}

/// Sets the expiry of an abandoned record, counted from the end of its lease.
///
/// `purge_at` is the indexed time from which the purge considers the row. [`purge_after`] chooses it.
const KEEP_ABANDONED: &str = "update {table} set expires_at = lease_until + interval ? microsecond, purge_at = {at} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'STARTED' and lease_until <= utc_timestamp(6) \
    and expires_at > utc_timestamp(6)";

fn add_keep_abandoned(message: Message, id: &RecordId, token: Token, kept_for: Duration) -> Message {
    let record = PrimaryKey::of(id);
    let values = [
        Value::duration(kept_for),              // expires_at
        Value::duration(purge_after(kept_for)), // purge_at
        record.scope(),
        record.key(),
        Value::token(&token),
    ];
    message.statement(KEEP_ABANDONED, &values)
}
