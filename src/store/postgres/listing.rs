//! The statements that read the store's table page by page.
//!
//! Operators list the *records*, the rows of idempotency keys, in key order. A background scan also looks for records
//! that a crashed request has left unfinished. It can read a range of the indexed column `purge_at`, a [`Window`],
//! instead of the whole table.
//!
//! `sql::listing` decides where a page begins, and reads the rows **by position**. So both statements have to select
//! the columns of `sql::listing::column`, in this order:
//!
//! ```text
//! scope, key, attempt, status, response status, body length, age, lease left, time until expiry, token[, purge_at]
//! ```
//!
//! In the SQL, `{since TIME}` is the number of microseconds since that time, so its negation is the time left.
//! [`statements`](super::statements) explains all placeholders.

use sqlx::postgres::PgRow;

use super::{PostgresStore, dialect::Table, protocol::Value, session::Session, statements::Statement};
use crate::store::{
    Filter, StoreError,
    scan::Marks,
    sql::{
        listing::{Listing, Window},
        rows::Position,
        server::MAINTENANCE_TIMEOUT,
    },
};

impl Listing for PostgresStore {
    type Row = PgRow;

    /// A record is *marked* for the scan by a `purge_at` that is decades away. To save an index update, this store
    /// usually sets that mark only when a request first renews its ownership of the record.
    const MARKS: Marks = Marks::AtRenewal;

    async fn by_key(&self, filter: &Filter, after: Position, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let table = &self.inner.table;
        let values = list_parameters(filter, after, limit);
        let session = table.acquire_for_listing(filter).await?;
        fetch_page(table, session, &table.statements().list, &values).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let table = &self.inner.table;
        let values = list_by_purge_at_parameters(window, limit);
        let session = table.acquire().await?;
        fetch_page(table, session, &table.statements().list_by_purge_at, &values).await
    }
}

/// Reads the records after the scope `$1` and the key `$2`, up to the scope `$3`. It uses the primary key, so a page
/// costs the same wherever it begins. `octet_length` does not have to read the response.
///
/// `$5` is 1 for a listing of all scopes. An upper bound in `$3` cannot express that, because no text sorts last in
/// every encoding.
pub(super) const LIST: &str = r"
select t.scope, t.idempotency_key, t.attempt, t.status, t.response_status, octet_length(t.response_body)::int8,
    {since t.created_at}, -({since t.lease_until}), -({since t.expires_at}), uuid_send(t.token)
from {table} t
where (t.scope, t.idempotency_key) > ($1::text, $2::text) and ($5::int8 = 1 or t.scope <= $3::text)
order by t.scope, t.idempotency_key limit $4::int8";

fn list_parameters(filter: &Filter, after: Position, limit: i64) -> [Value<'static>; 5] {
    let lists_all_scopes = filter.wanted_scope().is_none();
    let last_scope = if lists_all_scopes { String::new() } else { after.last_scope };
    [
        Value::text(after.scope),                // $1
        Value::text(after.key),                  // $2
        Value::text(last_scope),                 // $3
        Value::integer(limit),                   // $4
        Value::integer(lists_all_scopes.into()), // $5
    ]
}

/// Reads the records of a [`Window`] by the index on `purge_at`. The statement uses `now()`, because
/// `clock_timestamp()` cannot be an index condition.
///
/// If the window has an end (`$2`), the caller wants only unfinished records. They may be scattered among hours of
/// completed ones, so the server leaves those out. But a page could then read the whole window before it is full. So
/// every 25th record is returned anyway: a page of 100 rows reads at most 2,500, and its last row shows where the next
/// page begins.
pub(super) const LIST_BY_PURGE_AT: &str = r"
select t.scope, t.idempotency_key, t.attempt, t.status, t.response_status, octet_length(t.response_body)::int8,
    {since t.created_at}, -({since t.lease_until}), -({since t.expires_at}), uuid_send(t.token),
    case when t.purge_at <> 'infinity' then (extract(epoch from t.purge_at) * 1000000)::int8 end
from (
    select t.*, row_number() over (order by t.purge_at rows unbounded preceding) as place from {table} t
    where t.purge_at >= greatest(
            now() + $1::int8 * interval '1 microsecond', timestamptz 'epoch' + $3::int8 * interval '1 microsecond')
        and t.purge_at <= coalesce(now() + $2::int8 * interval '1 microsecond', 'infinity')
    order by t.purge_at
) t
where $2::int8 is null or t.status <> 'COMPLETED' or t.place % 25 = 0
order by t.purge_at limit $4::int8";

fn list_by_purge_at_parameters(window: Window, limit: i64) -> [Value<'static>; 4] {
    [
        Value::integer(window.start),      // $1
        Value::Integers(vec![window.end]), // $2, which is null if the window has no end
        Value::integer(window.reached),    // $3
        Value::integer(limit),             // $4
    ]
}

/// Begins the transaction of a listing.
///
/// Sorting is off, because the planner would otherwise read and sort a whole scope if it expects few records. JIT
/// compilation is off, because the planner expects a page of a [`Window`] to read the whole window, and so would
/// compile the plan for each page.
const BEGIN_LIST: &str = r"
begin;
select set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_custom_plan', true)";

/// Sends the statement of a listing, in a transaction with the planner settings of [`BEGIN_LIST`].
async fn fetch_page(
    table: &Table,
    session: Session,
    statement: &Statement,
    values: &[Value<'_>],
) -> Result<Vec<PgRow>, StoreError> {
    let time_limit = table.statement_time.max(MAINTENANCE_TIMEOUT);
    let result = table.fetch_in_transaction(session, BEGIN_LIST.to_owned(), time_limit, statement, values).await?;
    result.map_err(|error| table.to_store_error(error))
}
