//! The statements with which operators and the [recovery scan](../../../../ARCHITECTURE.md#glossary) list records.
//!
//! Both statements return the columns that `rows::page` reads.

/// Begins the transaction of a listing.
///
/// Sorting is off, because the planner would otherwise read and sort a whole scope if it expects few records. JIT
/// compilation is off, because the planner expects a page of a `Window` to read the whole window, and so would compile
/// the plan for each page.
pub(crate) const BEGIN_LIST: &str = r"
begin;
select set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_custom_plan', true)";

/// Reads the records after a position by the primary key, so a page costs the same wherever it begins. The length of a
/// response is known without reading the response.
///
/// `$5` is 1 for a listing of all scopes. An upper bound in `$3` cannot express that, because no text sorts last in
/// every encoding.
pub(super) const LIST: &str = r"
select t.scope, t.idempotency_key, t.attempt, t.status, t.response_status, octet_length(t.response_body)::int8,
    {since t.created_at}, -({since t.lease_until}), -({since t.expires_at}), uuid_send(t.token)
from {table} t
where (t.scope, t.idempotency_key) > ($1::text, $2::text) and ($5::int8 = 1 or t.scope <= $3::text)
order by t.scope, t.idempotency_key limit $4::int8";

/// Reads the records of a `Window` by the index on `purge_at`. It uses `now()`, because `clock_timestamp()` cannot be
/// an index condition.
///
/// A window with an end is read for its unfinished records, so the server skips the others, which may be hours of
/// traffic. It still returns every 25th record, which limits the rows that a page reads, and moves the cursor.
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
