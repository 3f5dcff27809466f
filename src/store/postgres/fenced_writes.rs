//! The statements with which a request updates the *record* that it owns, which is the row of its idempotency key.
//!
//! * [`RENEW`] extends the *lease*, the time for which the request owns the record, while its handler runs.
//! * [`COMPLETE`] and [`COMPLETE_ONE`] store the response.
//! * [`RELEASE`] deletes the record, so that a retry runs as a new request.
//!
//! Say request A pauses until its lease ends, and its retry B takes the record over. When A wakes up, it must not
//! overwrite B's response. So each owner puts a unique *token* into the record, and each statement here is *fenced*: it
//! changes only an unexpired record that has no response yet, and still has the caller's token.
//!
//! [`adapter`](super::adapter) chooses the statement and sends it. Most statements serve a [batch](super::batches) of
//! concurrent writes, the *calls*, with one array element for each call. In the SQL, `{m.term}` or `{$6::int8}` is the
//! time that lies that many microseconds from now, and `{settings …}` sets the lock timeout
//! ([`statements`](super::statements) has the details). `{by_index}`, `limit`, `is true` and `m.ord + 0 = m.ord` only
//! steer the planner.

use std::time::Duration;

use sqlx::postgres::PgRow;

use super::{
    batches::{batch_settings, rows_by_call},
    protocol::Value,
};
use crate::{
    response::StoredResponse,
    store::{
        RecordId, StoreError, Token,
        batch::{Call, Write, WriteResult, Written},
        lifetime::purge_after,
        sql::rows::micros,
    },
};

/// What a renewal sends in place of a step list if it has no new steps. [`RENEW`] then keeps the stored list.
const NO_NEW_STEPS: &[u8] = &[];

/// Renews the leases of a batch, and moves each record's expiry by the same amount.
///
/// * A renewal may also save the *step list*, the handler's progress so far. It is kept in `response_body` until there
///   is a response. `{is_late}` keeps a delayed renewal from replacing a newer list.
/// * A term of zero gives the record up. Its lease then ends no later than `updated_at`, by which
///   [`UNLESS_ABANDONED`](super::completion::UNLESS_ABANDONED) tells it from a lease that has merely expired.
/// * `purge_at` tells the purge when to look at the row. It is indexed, so it is left alone unless it is later than the
///   new value, or over a year earlier. The latter happens when the record is first *marked*: a value decades away lets
///   the background scan for unfinished work find it.
pub(super) const RENEW: &str = r"
update {table} t set
    lease_until = case when m.term = 0 then statement_timestamp() else {m.term} end,
    expires_at = {m.life}, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.purge_at - interval '1 year' and m.purge_at
        then t.purge_at else m.purge_at end,
    response_body = case when m.body = '' then t.response_body when {is_late} then t.response_body else m.body end
from (
    select m.*, {m.purge} as purge_at from {settings ($8::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[], $7::int8[])
        with ordinality as m(scope, key, token, body, term, life, purge, ord)
    where m.ord + 0 = m.ord
    limit ($8::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and (t.token = m.token) is true
    and t.status = 'STARTED' and t.expires_at > clock_timestamp() and {by_index}
returning m.ord";

pub(super) fn renew_parameters(calls: &[Call], lock_timeout_ms: i64) -> Vec<Value<'_>> {
    let mut step_lists: Vec<&[u8]> = Vec::with_capacity(calls.len());
    let mut lease_terms = Vec::with_capacity(calls.len());
    let mut lifetimes = Vec::with_capacity(calls.len());
    let mut purge_delays = Vec::with_capacity(calls.len());
    for call in calls {
        let Write::Renew { lease, steps, .. } = &call.write else { unreachable!("a batch has calls of one kind") };
        match steps {
            Some(steps) => step_lists.push(steps.as_encoded()),
            None => step_lists.push(NO_NEW_STEPS),
        }
        lease_terms.push(micros(lease.term));
        lifetimes.push(micros(lease.total_lifetime()));
        purge_delays.push(micros(purge_after(lease.unsettled)));
    }

    vec![
        Value::scopes(calls.iter().map(|call| &call.id)),           // $1
        Value::keys(calls.iter().map(|call| &call.id)),             // $2
        Value::tokens(calls.iter().map(|call| call.write.token())), // $3
        Value::Blobs(step_lists),                                   // $4
        Value::Integers(lease_terms),                               // $5
        Value::Integers(lifetimes),                                 // $6
        Value::Integers(purge_delays),                              // $7
        batch_settings(lock_timeout_ms),                            // $8
    ]
}

/// Stores the responses of a batch, and thereby completes their records.
///
/// The purge finds expired records by the indexed `purge_at`, which must not be later than `expires_at`. If it is at
/// most an hour earlier, it stays as it is. Then no indexed column changes, and the update needs no new index entries.
pub(super) const COMPLETE: &str = r"
update {table} t set
    status = 'COMPLETED', response_status = m.code, response_body = m.body,
    expires_at = m.expires, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.expires - interval '1 hour' and m.expires
        then t.purge_at else m.expires end
from (
    select m.*, {m.retention} as expires
    from {settings ($7::int8[])[2]}, unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[])
        with ordinality as m(scope, key, token, body, code, retention, ord)
    where m.ord + 0 = m.ord
    limit ($7::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and (t.token = m.token) is true
    and t.status = 'STARTED' and t.expires_at > clock_timestamp() and {by_index}
returning m.ord";

pub(super) fn complete_parameters(calls: &[Call], lock_timeout_ms: i64) -> Vec<Value<'_>> {
    let mut responses: Vec<&[u8]> = Vec::with_capacity(calls.len());
    let mut statuses = Vec::with_capacity(calls.len());
    let mut retentions = Vec::with_capacity(calls.len());
    for call in calls {
        let Write::Complete { response, retention, .. } = &call.write else {
            unreachable!("a batch has calls of one kind")
        };
        responses.push(response.as_encoded());
        statuses.push(Some(response.status().as_u16().into()));
        retentions.push(micros(*retention));
    }

    vec![
        Value::scopes(calls.iter().map(|call| &call.id)),           // $1
        Value::keys(calls.iter().map(|call| &call.id)),             // $2
        Value::tokens(calls.iter().map(|call| call.write.token())), // $3
        Value::Blobs(responses),                                    // $4
        Value::Integers(statuses),                                  // $5
        Value::Integers(retentions),                                // $6
        batch_settings(lock_timeout_ms),                            // $7
    ]
}

/// Stores one response, and thereby completes its record. The statement is [`COMPLETE`] without arrays, and
/// returns 1 as the number of its call.
pub(super) const COMPLETE_ONE: &str = r"
update {table} t set
    status = 'COMPLETED', response_status = $5::int8, response_body = $4::bytea,
    expires_at = m.expires, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.expires - interval '1 hour' and m.expires
        then t.purge_at else m.expires end
from (select settings.*, {$6::int8} as expires from {settings $7::int8} offset 0) m
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'STARTED' and t.expires_at > clock_timestamp() and {by_index}
returning 1::int8";

pub(super) fn complete_one_parameters<'a>(
    id: &'a RecordId,
    token: Token,
    response: &'a StoredResponse,
    retention: Duration,
    lock_timeout_ms: i64,
) -> Vec<Value<'a>> {
    vec![
        Value::scope(id),                                  // $1
        Value::key(id),                                    // $2
        Value::token(token),                               // $3
        Value::blob(response.as_encoded()),                // $4
        Value::integer(response.status().as_u16().into()), // $5
        Value::duration(retention),                        // $6
        Value::integer(lock_timeout_ms),                   // $7
    ]
}

/// Deletes the records of a batch, so that their retries run as new requests.
///
/// The statement waits for any transaction that is about to commit a completion, so a successful release proves that
/// the record was not completed.
pub(super) const RELEASE: &str = r"
delete from {table} t
using (
    select m.* from {settings ($4::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[]) with ordinality as m(scope, key, token, ord)
    where m.ord + 0 = m.ord
    limit ($4::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and (t.token = m.token) is true
    and t.status = 'STARTED' and t.expires_at > clock_timestamp() and {by_index}
returning m.ord";

pub(super) fn release_parameters(calls: &[Call], lock_timeout_ms: i64) -> Vec<Value<'_>> {
    vec![
        Value::scopes(calls.iter().map(|call| &call.id)),           // $1
        Value::keys(calls.iter().map(|call| &call.id)),             // $2
        Value::tokens(calls.iter().map(|call| call.write.token())), // $3
        batch_settings(lock_timeout_ms),                            // $4
    ]
}

/// Returns the outcome of each call, given the rows of any statement of this module. These statements return a row only
/// for a record that they have written.
pub(super) fn read_outcomes(rows: Vec<PgRow>, call_count: usize) -> Result<Vec<WriteResult>, StoreError> {
    let mut outcomes = Vec::with_capacity(call_count);
    for row in rows_by_call(rows, call_count)? {
        let is_applied = row.is_some();
        outcomes.push(Ok(Written::fenced(is_applied)));
    }
    Ok(outcomes)
}
