//! Changes records whose runs have ended: erases, forgets or amends a response, or keeps an abandoned record.
//!
//! These writes are rare, so each has a transaction of its own. The transaction locks the record first, and fails at
//! once if the record is already locked, after which `ServerStore` tries again. Each change applies only if the record
//! still has the [fencing token](../../../ARCHITECTURE.md#glossary) that the caller has read.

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

/// Changes how long an abandoned record is kept after its lease has ended.
pub(super) async fn keep_abandoned(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    kept_for: Duration,
) -> Result<Fenced, StoreError> {
    let message = add_lock(table.message(session), id);
    let message = add_keep(message, id, token, kept_for);

    let replies = table.transact(session, message).await?;
    Ok(result_of_change(&replies))
}

/// Reads the result of a change from the reply to the first statement after the lock.
fn result_of_change(replies: &[Reply]) -> Fenced {
    match replies {
        [_lock, change, ..] if change.affected > 0 => Fenced::Applied,
        _ => Fenced::Lost,
    }
}

/// Adds the statements that replace the response of a locked record, and remove the record's receipts.
///
/// The user may lack the privilege to delete receipts, but the foreign key deletes them with their record. So the
/// record is copied, the original is deleted, and the copy takes its key. A single `replace` would not work, because it
/// leaves the receipts behind in MySQL 9.6 and newer.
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
const KEEP: &str = "update {table} set expires_at = lease_until + interval ? microsecond, purge_at = {at} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'STARTED' and lease_until <= utc_timestamp(6) \
    and expires_at > utc_timestamp(6)";

fn add_keep(message: Message, id: &RecordId, token: Token, kept_for: Duration) -> Message {
    let record = PrimaryKey::of(id);
    let values = [
        Value::duration(kept_for),              // expires_at
        Value::duration(purge_after(kept_for)), // purge_at
        record.scope(),
        record.key(),
        Value::token(&token),
    ];
    message.statement(KEEP, &values)
}
