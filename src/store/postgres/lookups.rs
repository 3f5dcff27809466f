//! Reads *records*, the rows of idempotency keys, without changing them.
//!
//! Concurrent lookups share one statement, a [batch](super::batches), whose parameters have one array element for each
//! lookup. If one record had a huge response, the reply could time out and fail all of them. So the statement omits
//! each response above a size limit and reports its size instead. The caller reads that record again later.
//!
//! In the SQL, `{record}` lists the columns of the record `t` (see [`statements`](super::statements)). `{by_index}`,
//! `limit`, `offset 0` and `m.ord + 0 = m.ord` only steer the planner.

use super::{
    batches::{batch_settings, rows_by_call},
    dialect::Table,
    protocol::Value,
    session::{NO_LOCK_TIMEOUT, Session},
};
use crate::store::{RecordId, StoreError, sql::server::Lookup};

/// Reads each record of a batch that exists, without a response that exceeds `$4` bytes. The subquery `t` has to select
/// every column that `{record}` uses.
pub(super) const LOOKUP: &str = r"
select m.ord, t.omitted_bytes, {record}
from (
    select * from unnest($1::text[], $2::text[]) with ordinality as m(scope, key, ord)
    where m.ord + 0 = m.ord
    limit ($3::int8[])[1]
) m
cross join lateral (
    select t.expires_at, t.token, t.request_hash, t.attempt, t.status, t.lease_until,
        case when octet_length(t.response_body) <= ($4::int8[])[1] then t.response_body end as response_body,
        case when octet_length(t.response_body) > ($4::int8[])[1] then octet_length(t.response_body) end
            as omitted_bytes
    from {table} t where t.scope = m.scope and t.idempotency_key = m.key and {by_index} offset 0
) t";

/// The column of [`LOOKUP`] with the size of an omitted response. It is null if nothing was omitted.
const OMITTED_BYTES_COLUMN: usize = 1;

/// The column of [`LOOKUP`] at which the record starts.
const RECORD_COLUMN: usize = 2;

/// Reads records in one statement, and returns a result for each ID, in the same order.
pub(super) async fn look_up(
    table: &Table,
    session: &mut Session,
    ids: &[&RecordId],
    max_response_bytes: i64,
) -> Result<Vec<Lookup>, StoreError> {
    let values = [
        Value::scopes(ids.iter().copied()), // $1
        Value::keys(ids.iter().copied()),   // $2
        batch_settings(NO_LOCK_TIMEOUT),    // $3
        Value::integer(max_response_bytes), // $4
    ];
    let rows = table.fetch(session, &table.statements().lookup, &values).await?;

    let mut lookups = Vec::with_capacity(ids.len());
    for row in rows_by_call(rows, ids.len())? {
        let lookup = match row {
            Some(row) => Lookup::from_row(&row, RECORD_COLUMN, OMITTED_BYTES_COLUMN),
            None => Lookup::ABSENT,
        };
        lookups.push(lookup);
    }
    Ok(lookups)
}
