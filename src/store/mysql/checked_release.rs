//! Releases a record if the store lacks the privilege to read [receipts](../../../ARCHITECTURE.md#glossary).
//!
//! A release deletes a record together with its receipts, which are the proof that a transaction has committed. The
//! server hides the receipts table from a user without privileges on it, so the store cannot look for receipts first.
//! It renames the record before the delete instead, which the foreign key rejects if the record has a receipt.
//!
//! `adapter` chooses between this module and the ordinary, batched release in `writes`.

use std::sync::Arc;

use super::{
    dialect::Table,
    errors::{ROW_REFERENCED, error_number},
    primary_key::{PrimaryKey, add_lock, temporary_key},
    protocol::{Message, Value},
    session::Session,
};
use crate::store::{
    Fenced, RecordId, StoreError, Token, diagnosed,
    error::Retry,
    sql::server::{Ping, when_unlocked},
};

/// MySQL's form of [`ROW_REFERENCED`] for a user without privileges on the referencing table.
const ROW_REFERENCED_BY_HIDDEN_TABLE: u16 = 1217;

/// Releases a record, or fails if the record has a receipt.
///
/// The release may have to wait for a transaction that is inserting a receipt, so it is not batched.
pub(super) async fn release_unless_receipt(
    table: &Arc<Table>,
    id: &RecordId,
    token: Token,
) -> Result<Fenced, StoreError> {
    let id = id.clone();
    when_unlocked(table, Ping::Send, move |table, session| try_release(table, session, id, token)).await
}

/// Tries the release once, and fails at once if the record is locked.
async fn try_release(
    table: Arc<Table>,
    mut session: Session,
    id: RecordId,
    token: Token,
) -> Result<Fenced, StoreError> {
    let new_key = temporary_key(token);
    let message = add_lock(table.message(&session), &id);
    let message = add_rename(message, &id, token, &new_key);
    let message = add_delete_renamed(message, &id, token, &new_key);

    let replies = table.transact(&mut session, message).await.map_err(|error| failed_release(&table, error))?;
    match replies.as_slice() {
        [_lock, _rename, delete, ..] if delete.affected > 0 => Ok(Fenced::Applied),
        _ => Ok(Fenced::Lost),
    }
}

/// Converts the error of a release's statements into the error for its caller.
fn failed_release(table: &Table, error: StoreError) -> StoreError {
    let has_receipt = matches!(error_number(&error), Some(ROW_REFERENCED | ROW_REFERENCED_BY_HIDDEN_TABLE));
    if has_receipt {
        return StoreError::unavailable(diagnosed(format!(
            "the key was not released, because it has a receipt in {}, which the store may not read",
            table.receipts_name()
        )));
    }

    // A release is never resent, because a second release could not show whether the first was applied.
    if error.retry() == Retry::Resend { error.with_retry(Retry::Never) } else { error }
}

/// Changes the key of an unfinished record. The foreign key rejects that if the record has a receipt.
const RENAME: &str = "update {table} set idempotency_key = ? \
    where scope = ? and idempotency_key = ? and token = ? and status = 'STARTED' and expires_at > utc_timestamp(6)";

fn add_rename(message: Message, id: &RecordId, token: Token, new_key: &str) -> Message {
    let record = PrimaryKey::of(id);
    message.statement(RENAME, &[Value::text(new_key), record.scope(), record.key(), Value::token(&token)])
}

/// Removes a renamed record, even if it has expired since it was renamed.
const DELETE_RENAMED: &str = "delete from {table} where scope = ? and idempotency_key = ? and token = ?";

fn add_delete_renamed(message: Message, id: &RecordId, token: Token, new_key: &str) -> Message {
    let record = PrimaryKey::of(id);
    message.statement(DELETE_RENAMED, &[record.scope(), Value::text(new_key), Value::token(&token)])
}
