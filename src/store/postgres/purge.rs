//! Deletes one batch of expired *records*, the rows of idempotency keys.
//!
//! A record expires at `expires_at`. That column changes often, so it has no index. The purge searches by the indexed
//! `purge_at` instead, which is never later, and then checks `expires_at`.
//!
//! `ServerStore::purge` calls [`remove_expired`] until it has removed enough records, and halves the size of the batch
//! after a timeout. The *cursor* is the `purge_at` at which the last batch has ended, and the next one begins. It only
//! saves work, and publishes no other data, so it is `Relaxed`.

use std::sync::atomic::Ordering;

use super::{
    dialect::Table,
    protocol::Value,
    sqlstate::{QUERY_CANCELED, has_code},
};
use crate::store::{StoreError, sql::rows::Columns};

/// The cursor with which the purge starts from the oldest record.
pub(super) const FROM_START: i64 = 0;

/// Removes up to `limit` expired records in one transaction, and returns their number.
///
/// Returns `None` if the server has cancelled the statement after the purge time, in which case nothing was removed.
pub(super) async fn remove_expired(table: &Table, limit: usize) -> Result<Option<usize>, StoreError> {
    let purge_time = table.dialect.purge_time;
    let begin = format!("{BEGIN_PURGE}; set local statement_timeout = {}", purge_time.as_millis());
    // The server cancels the statement after `purge_time`. The client waits longer, so that it gets that error and can
    // keep the connection.
    let time_limit = purge_time.saturating_add(table.statement_time);
    let values = purge_parameters(limit, table.purge_cursor.load(Ordering::Relaxed));

    let session = table.acquire().await?;
    let statement = &table.statements().purge;
    let rows = match table.fetch_in_transaction(session, begin, time_limit, statement, &values).await? {
        Ok(rows) => rows,
        Err(error) if has_code(&error, QUERY_CANCELED) => return Ok(None),
        Err(error) => return Err(table.to_store_error(error)),
    };

    let row = rows.first().ok_or_else(|| StoreError::unavailable("the purge returned no row"))?;
    let removed = row.number(REMOVED_COUNT_COLUMN)?.unwrap_or(0);
    let removed = usize::try_from(removed).unwrap_or(0);
    let last_purge_at = row.number(LAST_PURGE_AT_COLUMN)?.unwrap_or(FROM_START);

    // A batch that is not full has reached the end. The next purge then starts from the beginning, because this one may
    // have skipped rows that were locked.
    let may_have_more = removed == limit;
    let cursor = if may_have_more { last_purge_at } else { FROM_START };
    table.purge_cursor.store(cursor, Ordering::Relaxed);
    Ok(Some(removed))
}

/// Begins the transaction of a purge. Without these settings, the planner might read the whole table to join it with
/// the batch.
const BEGIN_PURGE: &str =
    "begin; set local enable_hashjoin = off; set local enable_mergejoin = off; set local enable_seqscan = off";

/// Removes up to `$1` expired records from the cursor `$2` on, and skips those that others have locked.
///
/// The statement uses `now()`, because `clock_timestamp()` cannot be an index condition. A row's `ctid` is its physical
/// address, which cannot change while `due` has it locked. So the row is deleted without another lookup in the primary
/// key. Its scope and key let the server choose the partition.
///
/// The cursor matters while another session has an old snapshot open. The index then keeps the entries of removed
/// records, and each batch would otherwise read all of them again.
pub(super) const PURGE: &str = r"
with due as materialized (
    select scope, idempotency_key, ctid from {table}
    where purge_at <= now() and expires_at <= now()
        and purge_at >= timestamptz 'epoch' + $2::int8 * interval '1 microsecond'
    order by purge_at limit $1::int8
    for update skip locked
), removed as (
    delete from {table} t using due
    where t.ctid = due.ctid and t.scope = due.scope and t.idempotency_key = due.idempotency_key
        and t.expires_at <= now()
    returning t.purge_at
)
select count(*), floor(extract(epoch from max(purge_at)) * 1000000)::int8 from removed";

// The columns of `PURGE`.
const REMOVED_COUNT_COLUMN: usize = 0;
const LAST_PURGE_AT_COLUMN: usize = 1;

/// Lists the parameters of [`PURGE`]. `cursor` is the `purge_at` at which to begin, in microseconds since 1970.
pub(super) fn purge_parameters(limit: usize, cursor: i64) -> [Value<'static>; 2] {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    [
        Value::integer(limit),  // $1
        Value::integer(cursor), // $2
    ]
}
