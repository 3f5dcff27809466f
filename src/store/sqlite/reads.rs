//! Reads the SQLite store's *records*, of which there is one row for each idempotency key in a scope (a tenant or
//! user).
//!
//! [`Table::lookup`] reads one record. The two methods of [`Listing`] read many, and `sql::listing` builds pages from
//! their rows. The code that decodes the rows is shared with the other databases, and reads the columns by position. So
//! each statement names the list that its columns have to match.
//!
//! The table has times in milliseconds since 1970, but the shared code expects microseconds, and null for forever.
//! Hence the `* 1000` and the `case` in each statement. `statements.rs` fills in these placeholders:
//!
//! * `{table}` is the table, `{now}` is the current time, and `{forever}` is the time that never comes.
//! * `{in X}` is the time `X` milliseconds from now, or forever if `X` is null.

use std::sync::Arc;

use serde_json::json;
use sqlx::sqlite::SqliteRow;

use super::{
    statements::{query, round_up_to_millis},
    table::Table,
};
use crate::store::{
    Filter, Record, RecordId, StoreError,
    sql::{
        listing::{Listing, Window},
        rows::{self, Position, stored_id},
    },
};

/// Reads a record unless it has expired.
///
/// The columns from `token` on have to match [`rows::record_column`]. The first two are not used. They give the row the
/// same layout as in `batch.rs`.
pub(super) const LOOKUP: &str = "
select 0, id, token, request_hash, attempt, status, response_body,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end
from main.{table}
where scope = $1 and idempotency_key = $2 and expires_at > {now}";

/// Where the columns that [`rows::record`] reads begin in the row of [`LOOKUP`].
const LOOKUP_RECORD_COLUMN: usize = 2;

impl Table {
    pub(super) async fn lookup(self: &Arc<Self>, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let (scope, key) = stored_id(id);
        let query = query(&self.statements.lookup)
            .bind(&*scope) // $1
            .bind(key); // $2

        let rows = self.read(query).await?;
        rows.first().map(|row| rows::record(row, LOOKUP_RECORD_COLUMN)).transpose()
    }
}

/// Reads the records after a [`Position`] by the index on scope and key, so a page costs the same wherever it begins.
/// SQLite knows the length of a response without reading it.
///
/// The columns have to match the module `column` in `sql/listing.rs`.
pub(super) const LIST: &str = "
select scope, idempotency_key, attempt, status, response_status, length(response_body), ({now} - created_at) * 1000,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end,
    case when expires_at <> {forever} then (expires_at - {now}) * 1000 end, token
from main.{table} where (scope, idempotency_key) > ($1, $2) and scope <= $3 order by scope, idempotency_key limit $4";

/// Reads the records whose `purge_at`, the time from which the cleanup considers them, is in a [`Window`]. The columns
/// are those of [`LIST`], and then `purge_at`.
///
/// `$1` is a JSON array. Its first two values are the window's start and end, counted from now. The third is the
/// absolute time that earlier pages have reached.
pub(super) const LIST_BY_PURGE_AT: &str = "
select scope, idempotency_key, attempt, status, response_status, length(response_body), ({now} - created_at) * 1000,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end,
    case when expires_at <> {forever} then (expires_at - {now}) * 1000 end, token,
    case when purge_at <> {forever} then purge_at * 1000 end
from main.{table} where purge_at between max({in $1 ->> 0}, $1 ->> 2) and {in $1 ->> 1} order by purge_at limit $2";

impl Listing for Arc<Table> {
    type Row = SqliteRow;

    async fn by_key(&self, _: &Filter, position: Position, limit: i64) -> Result<Vec<SqliteRow>, StoreError> {
        let query = query(&self.statements.list)
            .bind(position.scope) // $1
            .bind(position.key) // $2
            .bind(position.last_scope) // $3
            .bind(limit); // $4
        self.read(query).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<SqliteRow>, StoreError> {
        let bounds = json!([
            round_up_to_millis(window.start),   // 0
            window.end.map(round_up_to_millis), // 1
            round_up_to_millis(window.reached), // 2
        ]);
        let query = query(&self.statements.list_by_purge_at)
            .bind(bounds.to_string()) // $1
            .bind(limit); // $2
        self.read(query).await
    }
}
