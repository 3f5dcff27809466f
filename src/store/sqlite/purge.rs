//! Deletes the rows of expired idempotency keys (*records*), and returns the space that they took to the file system.
//!
//! SQLite has one writer at a time, so all other writes wait while a purge writes. [`Table::purge`] therefore works in
//! short transactions, and gives up the store's only write connection after each. It first repeats [`PURGE`], and then
//! [`SHRINK`].
//!
//! Each statement stands above the function that sends it. `{table}` and `{now}` are filled in by `statements.rs`.

use std::sync::Arc;

use sqlx::{Error, Row, SqliteConnection};

use super::{statements::query, table::Table};
use crate::store::StoreError;

/// The maximum number of records that one transaction removes.
const MAX_RECORDS_PER_TRANSACTION: usize = 256;

/// The minimum number of free pages that are kept for new records.
const MIN_FREE_PAGES: i64 = 64;

/// One in this many of the file's pages is kept free, if that is more than [`MIN_FREE_PAGES`].
const FREE_PAGES_DIVISOR: i64 = 8;

/// The value of `pragma auto_vacuum` that means `incremental`.
const INCREMENTAL_VACUUM: i64 = 2;

impl Table {
    /// Removes up to `limit` expired records, and returns how many it has removed.
    pub(super) async fn purge(self: &Arc<Self>, limit: usize) -> Result<usize, StoreError> {
        let mut total = 0;
        while total < limit {
            let max_records = MAX_RECORDS_PER_TRANSACTION.min(limit - total);
            let table = Arc::clone(self);
            let remove =
                async move { table.remove_expired(max_records).await.map_err(|error| table.to_store_error(error)) };

            // `home.run` runs the work on the store's dedicated thread if it has one, so the work owns its `Arc`.
            let removed = self.home.run(remove).await?;
            if removed == 0 {
                break;
            }
            total += removed;
        }

        if total > 0 {
            let table = Arc::clone(self);
            let shrink = async move { table.shrink().await.map_err(|error| table.to_store_error(error)) };
            self.home.run(shrink).await?;
        }
        Ok(total)
    }
}

/// Deletes up to `$1` expired records. It stops after the record with which their responses reach 4 MiB, so that the
/// write lock is not held for long.
///
/// From the inside out:
///
/// 1. Find the oldest expired records, with the `size` of their responses. `purge_at` has the index, but may be earlier
///    than the real expiry, so `expires_at` is checked too. The size has to be taken here, where SQLite knows it
///    without reading the response.
/// 2. For each record, add up the sizes of those `before` it.
/// 3. Delete the records that have less than 4 MiB before them. That always includes the first, however large it is.
pub(super) const PURGE: &str = "
delete from main.{table} where id in (
    select id from (
        select id, sum(size) over (order by purge_at, id) - size as before
        from (
            select id, purge_at, coalesce(length(response_body), 0) as size from main.{table}
            where purge_at <= {now} and expires_at <= {now}
            order by purge_at, id limit $1
        )
    ) where before < 4194304
)
returning id;
commit;";

impl Table {
    /// Removes up to `max_records` expired records in one transaction, and returns how many it has removed.
    async fn remove_expired(&self, max_records: usize) -> Result<usize, Error> {
        let limit = i64::try_from(max_records).unwrap_or(i64::MAX);
        let query = query(&self.statements.purge).bind(limit);

        let mut writer = self.acquire_writer_between_batches().await?;
        let removed_rows = self.transact(&mut writer, query).await?;
        Ok(removed_rows.len())
    }
}

/// Shortens the file by up to 512 pages, by moving its last pages into free ones.
pub(super) const SHRINK: &str = "pragma incremental_vacuum(512);
commit;";

impl Table {
    /// Returns free pages to the file system, until only those for new records are left.
    async fn shrink(&self) -> Result<(), Error> {
        loop {
            let mut writer = self.acquire_writer_between_batches().await?;
            if !can_shrink(&mut writer).await? {
                return Ok(());
            }
            self.transact(&mut writer, query(&self.statements.shrink)).await?;
        }
    }
}

/// Reads the vacuum mode, the number of pages, and the number of free pages. [`can_shrink`] relies on that order.
const PAGES: &str = "select (select auto_vacuum from pragma_auto_vacuum), (select page_count from pragma_page_count),
    (select freelist_count from pragma_freelist_count)";

/// Returns whether the file has more free pages than are kept, and is able to give them up. A file that was created
/// without `auto_vacuum = incremental` keeps its size, and SQLite reuses its free pages.
async fn can_shrink(connection: &mut SqliteConnection) -> Result<bool, Error> {
    let row = sqlx::raw_sql(PAGES).fetch_one(connection).await?;
    let vacuum_mode: i64 = row.try_get(0)?;
    let total_pages: i64 = row.try_get(1)?;
    let free_pages: i64 = row.try_get(2)?;

    let pages_to_keep = MIN_FREE_PAGES.max(total_pages / FREE_PAGES_DIVISOR);
    Ok(vacuum_mode == INCREMENTAL_VACUUM && free_pages > pages_to_keep)
}
