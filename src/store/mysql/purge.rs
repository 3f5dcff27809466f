//! Deletes expired rows (*records*) from the store's table, because MySQL has no TTL.
//!
//! A record has two times. From `expires_at` on, its idempotency key counts as new. `purge_at` is indexed, and is never
//! later than `expires_at`. It may be earlier, which spares most writes an update of the index. So the purge finds
//! candidates by `purge_at`, and deletes only those whose `expires_at` has passed too.
//!
//! Each batch is one transaction with two round trips. The first finds and locks the rows, and the second deletes them
//! and commits. The transaction runs at read committed, which locks no gaps, so inserts of new keys do not have to
//! wait. `ServerStore::purge` repeats these batches up to its own limit.

use std::sync::atomic::Ordering;

use sqlx::mysql::MySqlRow;
use tokio::time::{Instant, sleep};

use super::{
    dialect::Table,
    primary_key::{PrimaryKey, append_condition},
    protocol::{Message, Value},
    session::{BEGIN_READ_COMMITTED, COMMIT, Session},
    settings::{self, Timeouts},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{retries::RETRY_DELAY, rows::Columns},
};

/// Removes up to `limit` expired records, and returns their number.
///
/// A deadlock between two purges aborts only one of them, so this retries for up to the statement time.
pub(super) async fn purge_batch(table: &Table, limit: usize) -> Result<usize, StoreError> {
    let start = Instant::now();
    loop {
        let mut session = table.acquire().await?;
        match try_purge_batch(table, &mut session, limit).await {
            Err(error) if error.retry() == Retry::Conflict && start.elapsed() < table.statement_time => {
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Removes up to `limit` expired records in one transaction, and moves the table's purge cursor.
async fn try_purge_batch(table: &Table, session: &mut Session, limit: usize) -> Result<usize, StoreError> {
    let rows = begin_and_lock_expired(table, session, limit).await?;
    let last_purge_at = match rows.last() {
        Some(row) => row.number(PURGE_AT_COLUMN)?.unwrap_or(0),
        None => 0,
    };
    let expired = rows.iter().map(PrimaryKey::from_row).collect::<Result<Vec<_>, _>>()?;

    let removed = delete_and_commit(table, session, &expired).await?;

    // The cursor is the `purge_at` at which the next batch begins. After the last batch, it goes back to 0, so that the
    // next purge finds the rows that this one has skipped because they were locked. It is only a hint, so `Relaxed` is
    // enough.
    let may_have_more = removed == limit;
    let cursor = if may_have_more { last_purge_at } else { 0 };
    table.purge_cursor.store(cursor, Ordering::Relaxed);
    Ok(removed)
}

/// Begins a transaction, and returns the rows of [`LOCK_EXPIRED`]. The transaction stays open.
async fn begin_and_lock_expired(
    table: &Table,
    session: &mut Session,
    limit: usize,
) -> Result<Vec<MySqlRow>, StoreError> {
    let cursor = table.purge_cursor.load(Ordering::Relaxed);
    let message = add_lock_expired(table.message(session), cursor, limit).preceded_by(BEGIN_READ_COMMITTED);
    let message = settings::apply_before(message, Timeouts::after(table.statement_time));

    let mut replies = table.send(session, table.statement_time, message).await?;
    // If the purge is cancelled from here on, the connection must not return to a pool with its open transaction.
    session.keep_open();
    // The `select` is the last statement of the message.
    Ok(replies.pop().map(|reply| reply.rows).unwrap_or_default())
}

/// Deletes the locked records, commits, and restores the session. Returns the number of deleted records.
async fn delete_and_commit(
    table: &Table,
    session: &mut Session,
    expired: &[PrimaryKey<'_>],
) -> Result<usize, StoreError> {
    let message = table.message(session);
    let message = if expired.is_empty() {
        message.append_text(COMMIT)
    } else {
        add_delete_expired(message, expired).followed_by(COMMIT)
    };

    let replies = table.send(session, table.statement_time, settings::restore_after(message)).await?;
    // The first reply is that of the delete. Without a delete, it is that of the commit, which affects no rows.
    let deleted = replies.first().map_or(0, |reply| reply.affected);
    Ok(usize::try_from(deleted).unwrap_or(usize::MAX))
}

/// Finds and locks expired records, and skips those that others are removing.
///
/// Each batch begins at the `purge_at` where the last one ended. While another session has an old snapshot open, the
/// index keeps the entries of removed records, and each batch would otherwise read all of them again.
const LOCK_EXPIRED: &str = "select scope, idempotency_key, timestampdiff(microsecond, '1970-01-01', purge_at) \
    from {table} \
    where purge_at between timestamp'1970-01-01 00:00:00' + interval ? microsecond and utc_timestamp(6) \
    and expires_at <= utc_timestamp(6) order by purge_at limit ? for update skip locked";

/// The column of [`LOCK_EXPIRED`] that has `purge_at`, in microseconds since 1970.
const PURGE_AT_COLUMN: usize = 2;

fn add_lock_expired(message: Message, earliest_purge_at: i64, limit: usize) -> Message {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    message.statement(LOCK_EXPIRED, &[Value::Number(earliest_purge_at), Value::Number(limit)])
}

/// Removes records if they have expired. The caller appends the condition that names them.
///
/// If the server did not lock the rows that the purge found, a new request may have reused one of their keys since.
/// Testing the expiry again spares that request's row.
const DELETE_EXPIRED: &str = "delete from {table} where expires_at <= utc_timestamp(6) and ";

/// Adds one statement that removes those of these records that have expired.
pub(super) fn add_delete_expired(message: Message, records: &[PrimaryKey<'_>]) -> Message {
    append_condition(message.statement(DELETE_EXPIRED, &[]), records)
}
