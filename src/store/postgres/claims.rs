//! Sends *claims*, the writes that decide which of several requests with the same idempotency key may run its handler.
//!
//! The table has one row, a *record*, for each key. A claim tries to make its request the owner, by writing its unique
//! *token* and a *lease*, the time for which it owns the record. What happens depends on what is there:
//!
//! | the record is | the claim |
//! | --- | --- |
//! | absent | inserts it. The primary key lets only one of several concurrent claims do so |
//! | expired | deletes it and inserts a new one. An update would keep its *receipts*, the rows that refer to it |
//! | *abandoned*: its lease has ended without a response | *takes it over*, if `claim.replaces` is the record's token |
//! | anything else | returns it unchanged |
//!
//! [`claim_one`] does that for a single claim, and [`claim_batch`] for the claims of concurrent requests together. In a
//! batch, a claim is *undecided* until a statement has produced its result.
//!
//! In the SQL, `{$5::int8}` or `{m.term}` is the time that lies that many microseconds from now, `{record}` lists the
//! columns of a record, and `{settings …}` sets the lock timeout ([`statements`](super::statements) has the details).
//! `{by_index}`, `offset 0` and `m.ord + 0 = m.ord` only [steer the planner](super::batches).

use std::{iter, time::Duration};

use sqlx::postgres::PgRow;
use uuid::Uuid;

use super::{
    batches::{batch_settings, rows_by_call},
    dialect::Table,
    protocol::Value,
    session::Session,
};
use crate::store::{
    Claim, Claimed, RecordId, StoreError, Token,
    batch::{Call, WriteResult, Written, set_aside},
    lifetime::{Kept, purge_after},
    sql::{
        retries::MAX_TRIES,
        rows::{self, Columns, live_record},
        server::{Claims, PendingClaim},
    },
};

/// How often a batch tries to replace records. The second try serves claims that have raced with another instance.
const REPLACE_ROUNDS: u32 = 2;

/// Claims one record. This takes one round trip if the record is absent.
pub(super) async fn claim_one(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    claim: &Claim,
    lock_timeout_ms: i64,
) -> WriteResult {
    let statements = table.statements();
    let values = claim_parameters(id, claim, lock_timeout_ms);

    // Other sessions can change the record between these statements, so a claim may need several tries.
    for try_number in 1..=MAX_TRIES {
        let mut rows = table.fetch(session, &statements.insert, &values[..INSERT_PARAMETER_COUNT]).await?;
        if rows.is_empty() {
            rows = table.fetch(session, &statements.take_over_or_read, &values).await?;
        }

        if let Some(row) = rows.first()
            && let Some(claimed) = read_claimed(row)?
        {
            // The row shows a record that this claim should have taken over, yet it has not. So another claim was
            // faster, and the `select` still saw the old row in its snapshot. The next try sees the new owner.
            let has_lost_race = claim.may_take_over(&claimed);
            if has_lost_race && try_number < MAX_TRIES {
                continue;
            }
            return Ok(Written::Claimed(claimed));
        }

        // The record has expired, or has disappeared since the insert.
        let removal_values = remove_expired_parameters(id, lock_timeout_ms);
        table.fetch(session, &statements.remove_expired, &removal_values).await?;
    }

    Err(StoreError::unavailable("other sessions kept inserting and deleting the record during the claim"))
}

/// Inserts one record if it is absent, and returns a row only in that case. Most claims are new, so an existing record
/// is not read here.
///
/// The leading `1` stands where a batch has the number of the claim, so that [`read_claimed`] can read all claim
/// statements.
pub(super) const INSERT: &str = r"
insert into {table}
    (scope, idempotency_key, status, attempt, token, request_hash, lease_until, expires_at, purge_at)
select $1::text, $2::text, 'STARTED', 1, $3::uuid, $4::bytea, {$5::int8}, {$6::int8}, {$7::int8}
from {settings $8::int8}
on conflict (scope, idempotency_key) do nothing
returning 1::int8, attempt";

/// Takes over one record if it is abandoned and has the token that the claim replaces, and otherwise reads the record.
/// Of concurrent claims, only one still finds the old token.
pub(super) const TAKE_OVER_OR_READ: &str = r"
with taken as (
    update {table} t set
        attempt = t.attempt + 1, token = $3::uuid, request_hash = $4::bytea,
        lease_until = {$5::int8}, expires_at = {$6::int8}, purge_at = {$7::int8}, updated_at = clock_timestamp()
    from {settings $8::int8}
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and t.status = 'STARTED' and t.token = $9::uuid and t.lease_until <= clock_timestamp() and {by_index}
    returning t.attempt
)
select 1::int8, (select attempt from taken), {record}
from {table} t where t.scope = $1::text and t.idempotency_key = $2::text and {by_index}";

/// [`INSERT`] replaces no token, so it takes the [`claim_parameters`] only up to `$8`.
const INSERT_PARAMETER_COUNT: usize = 8;

/// Lists the parameters of both [`INSERT`] and [`TAKE_OVER_OR_READ`].
fn claim_parameters<'a>(id: &'a RecordId, claim: &'a Claim, lock_timeout_ms: i64) -> Vec<Value<'a>> {
    vec![
        Value::scope(id),                              // $1
        Value::key(id),                                // $2
        Value::token(claim.token),                     // $3
        Value::blob(claim.fingerprint.as_bytes()),     // $4
        Value::duration(claim.lease.term),             // $5
        Value::duration(claim.lease.total_lifetime()), // $6
        Value::duration(initial_purge_delay(claim)),   // $7
        Value::integer(lock_timeout_ms),               // $8
        Value::token(replaced_token(claim)),           // $9
    ]
}

/// Deletes one record if it has expired. The foreign key deletes the record's receipts too.
pub(super) const REMOVE_EXPIRED: &str = r"
delete from {table} t using {settings $3::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at <= clock_timestamp() and {by_index}";

fn remove_expired_parameters(id: &RecordId, lock_timeout_ms: i64) -> [Value<'_>; 3] {
    [
        Value::scope(id),                // $1
        Value::key(id),                  // $2
        Value::integer(lock_timeout_ms), // $3
    ]
}

/// Claims the records of a batch. Each statement serves all claims that are still undecided.
///
/// A claim whose record is locked or keeps changing gets the error of [`set_aside`]. The caller then resends that claim
/// alone, so that it delays no other.
pub(super) async fn claim_batch(
    table: &Table,
    session: &mut Session,
    calls: &[Call],
    lock_timeout_ms: i64,
) -> Result<Vec<WriteResult>, StoreError> {
    let mut claims = Claims::new(calls);
    insert_or_read(table, session, &mut claims, lock_timeout_ms).await?;

    for _ in 0..REPLACE_ROUNDS {
        if let Err(error) = replace_records(table, session, &mut claims, lock_timeout_ms).await {
            // Some claims may have been written by now, so the error must fail only the undecided ones.
            return Ok(claims.into_outcomes(|| error.clone()));
        }
    }
    Ok(claims.into_outcomes(set_aside))
}

/// Inserts the record of each undecided claim, or reads the record if it exists.
async fn insert_or_read(
    table: &Table,
    session: &mut Session,
    claims: &mut Claims<'_>,
    lock_timeout_ms: i64,
) -> Result<(), StoreError> {
    let undecided = claims.undecided();
    if undecided.is_empty() {
        return Ok(());
    }

    let values = insert_or_read_parameters(&undecided, lock_timeout_ms);
    let rows = table.fetch(session, &table.statements().insert_or_read, &values).await?;
    decide_claims(undecided, rows)
}

/// Inserts each record of a batch that is absent, and reads each one that exists.
///
/// A row with neither an attempt nor a record means that the record appeared or disappeared during the statement.
pub(super) const INSERT_OR_READ: &str = r"
with inserted as (
    insert into {table}
        (scope, idempotency_key, status, attempt, token, request_hash, lease_until, expires_at, purge_at)
    select m.scope, m.key, 'STARTED', 1, m.token, m.hash, {m.term}, {m.life}, {m.purge}
    from {settings ($8::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[], $7::int8[])
        as m(scope, key, token, hash, term, life, purge)
    on conflict (scope, idempotency_key) do nothing
    returning scope, idempotency_key
)
select m.ord, case when m.new then 1 end, {record}
from (
    select m.*, (m.scope, m.key) in (select scope, idempotency_key from inserted) as new
    from unnest($1::text[], $2::text[]) with ordinality as m(scope, key, ord)
    where m.ord + 0 = m.ord
    limit ($8::int8[])[1]
) m
left join lateral (
    select t.* from {table} t
    where t.scope = m.scope and t.idempotency_key = m.key and not m.new and {by_index}
    offset 0
) t on true";

pub(super) fn insert_or_read_parameters<'a>(batch: &[&mut PendingClaim<'a>], lock_timeout_ms: i64) -> Vec<Value<'a>> {
    let ids = || batch.iter().map(|pending| &pending.call.id);
    let claims = || batch.iter().map(|pending| pending.claim);
    vec![
        Value::scopes(ids()),                                                 // $1
        Value::keys(ids()),                                                   // $2
        Value::tokens(claims().map(|claim| claim.token)),                     // $3
        Value::Blobs(claims().map(fingerprint_bytes).collect()),              // $4
        Value::durations(claims().map(|claim| claim.lease.term)),             // $5
        Value::durations(claims().map(|claim| claim.lease.total_lifetime())), // $6
        Value::durations(claims().map(initial_purge_delay)),                  // $7
        batch_settings(lock_timeout_ms),                                      // $8
    ]
}

/// Takes over the abandoned records of the undecided claims, and replaces the expired ones with new records.
async fn replace_records(
    table: &Table,
    session: &mut Session,
    claims: &mut Claims<'_>,
    lock_timeout_ms: i64,
) -> Result<(), StoreError> {
    let undecided = claims.undecided();
    if undecided.is_empty() {
        return Ok(());
    }

    let values = take_over_or_remove_parameters(&undecided, lock_timeout_ms);
    let rows = table.fetch(session, &table.statements().take_over_or_remove, &values).await?;
    decide_claims(undecided, rows)?;

    // This inserts the records that were deleted, and reads those that another claim has taken over.
    insert_or_read(table, session, claims, lock_timeout_ms).await
}

/// Takes over each abandoned record of a batch that has the token which its claim replaces, and deletes each expired
/// record with its receipts. Only a takeover returns a row.
///
/// The server tests the conditions again on the row that it locks, so of concurrent claims only one still finds the old
/// token. Locked records are skipped, so that they do not fail the other claims.
///
/// Without `limit 1`, the planner would expect a row from each partition, and compile the plan for each batch.
pub(super) const TAKE_OVER_OR_REMOVE: &str = r"
with locked as materialized (
    select m.*, t.is_expired
    from (
        select m.* from {settings ($8::int8[])[2]},
            unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[], $7::int8[], $9::uuid[])
            with ordinality as m(scope, key, token, hash, term, life, purge, replaces, ord)
        where m.ord + 0 = m.ord
        limit ($8::int8[])[1]
    ) m
    cross join lateral (
        select t.expires_at <= clock_timestamp() as is_expired from {table} t
        where t.scope = m.scope and t.idempotency_key = m.key and {by_index}
            and (t.expires_at <= clock_timestamp()
                or t.status = 'STARTED' and t.token = m.replaces and t.lease_until <= clock_timestamp())
        limit 1 for update skip locked
    ) t
), removed as (
    delete from {table} t using locked m
    where t.scope = m.scope and t.idempotency_key = m.key and m.is_expired and {by_index}
)
update {table} t set
    attempt = t.attempt + 1, token = m.token, request_hash = m.hash,
    lease_until = {m.term}, expires_at = {m.life}, purge_at = {m.purge}, updated_at = clock_timestamp()
from locked m
where t.scope = m.scope and t.idempotency_key = m.key and not m.is_expired and {by_index}
returning m.ord, t.attempt";

fn take_over_or_remove_parameters<'a>(batch: &[&mut PendingClaim<'a>], lock_timeout_ms: i64) -> Vec<Value<'a>> {
    let ids = || batch.iter().map(|pending| &pending.call.id);
    let claims = || batch.iter().map(|pending| pending.claim);
    vec![
        Value::scopes(ids()),                                                 // $1
        Value::keys(ids()),                                                   // $2
        Value::tokens(claims().map(|claim| claim.token)),                     // $3
        Value::Blobs(claims().map(fingerprint_bytes).collect()),              // $4
        Value::durations(claims().map(|claim| claim.lease.term)),             // $5
        Value::durations(claims().map(|claim| claim.lease.total_lifetime())), // $6
        Value::durations(claims().map(initial_purge_delay)),                  // $7
        batch_settings(lock_timeout_ms),                                      // $8
        Value::tokens(claims().map(replaced_token)),                          // $9
    ]
}

/// Passes each claim of a batch what the statement has found for it. A claim without a row stays undecided.
fn decide_claims(batch: Vec<&mut PendingClaim<'_>>, rows: Vec<PgRow>) -> Result<(), StoreError> {
    let rows = rows_by_call(rows, batch.len())?;
    for (pending, row) in iter::zip(batch, rows) {
        if let Some(row) = row {
            pending.decide(read_claimed(&row));
        }
    }
    Ok(())
}

/// In the rows of all claim statements, the column with the attempt. It is null unless the claim has acquired the
/// record.
const ACQUIRED_ATTEMPT_COLUMN: usize = 1;

/// In the rows of the claim statements that read an existing record, the first column of that record.
const EXISTING_RECORD_COLUMN: usize = 2;

/// Reads the result of a claim. Returns `None` if the record has expired, or appeared or disappeared during the claim.
fn read_claimed(row: &PgRow) -> Result<Option<Claimed>, StoreError> {
    if let Some(attempt) = row.number(ACQUIRED_ATTEMPT_COLUMN)? {
        let attempt = rows::attempt(Some(attempt))?;
        return Ok(Some(Claimed::Acquired { attempt }));
    }

    let existing = live_record(row, EXISTING_RECORD_COLUMN)?;
    Ok(existing.map(Claimed::Existing))
}

/// Returns the time until the `purge_at` that a claim writes.
///
/// `purge_at` is an indexed column with two uses. The purge finds expired records by it. And a value decades away
/// *marks* a record that is kept until its work is finished, so that a background scan can find it after a crash.
///
/// Most requests simply finish, and replacing their mark would cost an index update each. So a new record that would be
/// marked gets the `purge_at` that its response will probably need, such as one day from now. If the handler starts a
/// step that a crash could leave half done, the write that saves the step sets the mark.
pub(super) fn initial_purge_delay(claim: &Claim) -> Duration {
    let kept_after_lease = claim.lease.unsettled;
    let is_takeover = claim.replaces.is_some();
    let would_be_marked = kept_after_lease >= Kept::UntilFinished.lifetime();

    if let Some(retention_secs) = claim.likely_retention
        && would_be_marked
        && !is_takeover
    {
        let retention = Duration::from_secs(retention_secs.get().into());
        return kept_after_lease.min(retention);
    }
    purge_after(kept_after_lease)
}

/// Returns the token that a claim replaces. A claim that replaces none gets the nil token, which no record has.
pub(super) fn replaced_token(claim: &Claim) -> Token {
    claim.replaces.unwrap_or(Token::from_uuid(Uuid::nil()))
}

fn fingerprint_bytes(claim: &Claim) -> &[u8] {
    claim.fingerprint.as_bytes()
}
