//! Releases an idempotency key safely when the database user may not read the receipts table.
//!
//! Suppose that a handler commits an order, and then fails. Its transaction has also inserted a *receipt*, a row that
//! stops a retry from committing the order again. *Releasing* the key deletes its row (the *record*), and the foreign
//! key deletes the receipts with it. So a record that has a receipt must not be released.
//!
//! Callers normally look for receipts first, but the server hides the table from a user without privileges on it.
//! `adapter` then calls this module, which lets the foreign key do the test. That key cascades deletes but not updates,
//! so the server refuses to rename a record that has a receipt. One transaction does this:
//!
//! 1. Lock the record.
//! 2. Rename it to a temporary key, which fails if it has a receipt.
//! 3. Delete the renamed record.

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

/// Deletes an unfinished record, or fails if the record has a receipt.
///
/// `token` identifies the request that owns the record. Returns `Lost` if the record is no longer that request's.
///
/// The release may have to wait for a transaction that is inserting a receipt, so it is not batched with other calls.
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
    // There is one reply for each statement above, in the same order.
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

    // `Resend` means that the connection broke, perhaps after the delete. A second try would then find no record, and
    // wrongly report `Lost`. So the caller gets the error instead.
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
