//! Looks up one record, and lists records, on the store's read connections.
//!
//! `Store::lookup` calls [`Table::lookup`]. `sql::listing` calls the two listings, and builds pages from their rows.
//! The positions of their columns are defined there.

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

/// Reads a record unless it has expired. The row has the same columns as the rows that a batch reads.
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

/// Reads the records after a position by the index on scope and key, so a page costs the same wherever it begins. The
/// length of a response is known without reading it.
pub(super) const LIST: &str = "
select scope, idempotency_key, attempt, status, response_status, length(response_body), ({now} - created_at) * 1000,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end,
    case when expires_at <> {forever} then (expires_at - {now}) * 1000 end, token
from main.{table} where (scope, idempotency_key) > ($1, $2) and scope <= $3 order by scope, idempotency_key limit $4";

/// Reads the records of a [`Window`] by the index on `purge_at`.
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
