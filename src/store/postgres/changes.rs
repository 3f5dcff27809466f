//! The rare writes to one *record*, which is the row of an idempotency key.
//!
//! A record is `STARTED` while a request owns it, and `COMPLETED` once it has a response. Ownership is a *lease* that
//! ends at `lease_until`. A started record whose lease has ended is *abandoned*, as after a crash.
//!
//! | function | applies to | effect |
//! | --- | --- | --- |
//! | [`replace_token`] | a started record | gives its owner a new token, so that writes with the old token fail |
//! | [`keep_abandoned`] | an abandoned record | changes when it expires |
//! | [`erase`] | a completed record | replaces the response and deletes the receipts, but the key stays used |
//! | [`forget`] | a completed record | deletes it, so that the key counts as new |
//! | [`amend`] | a completed record | gives it a new response, token and expiry |
//!
//! Each write names the *token* that it expects in the record, and returns [`Fenced::Lost`] if the record has another
//! one. *Receipts* are rows of a second table, which hold the results of the request's own transactions.
//!
//! No write waits long for a lock. It fails with [`Retry::RowLocked`], and the caller tries again without holding a
//! connection meanwhile.
//!
//! In the SQL, `{$5::int8}` is the time that lies `$5` microseconds from now, and `{settings …}` sets the lock timeout.
//! [`statements`](super::statements) explains all placeholders.

use std::time::Duration;

use sqlx::postgres::PgRow;

use super::{
    claims::{initial_purge_delay, replaced_token},
    dialect::Table,
    protocol::{Value, read_flag},
    session::{SHORT_LOCK_TIMEOUT_MS, Session},
};
use crate::{
    response::StoredResponse,
    store::{Claim, Fenced, RecordId, StoreError, Token, error::Retry, lifetime::purge_after},
};

/// Replaces the token `$9` of a record with `$3`, unless the record is locked.
///
/// `owned` finds the record without a lock, and `unlocked` tries to lock it. Together they tell three results apart: no
/// row if the caller has lost the record, 0 if it is locked, and 1 if it was written.
///
/// If the record already has `$3`, an earlier try has succeeded and its reply was lost (`is_repeated`). The row is then
/// written unchanged, so that this commit waits until a synchronous standby has the earlier write too.
pub(super) const REPLACE_TOKEN: &str = r"
with owned as (
    select from {table} t
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and (t.token = $3::uuid or t.token = $9::uuid and t.status = 'STARTED') and {by_index}
), unlocked as (
    select t.token = $3::uuid as is_repeated from {table} t
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and (t.token = $3::uuid or t.token = $9::uuid and t.status = 'STARTED') and {by_index}
    for update skip locked
), replaced as (
    update {table} t set
        token = $3::uuid, request_hash = $4::bytea,
        lease_until = case when is_repeated then t.lease_until
            when $5::int8 = 0 then statement_timestamp() else {$5::int8} end,
        expires_at = case when is_repeated then t.expires_at else {$6::int8} end,
        purge_at = case when is_repeated then t.purge_at else least(t.purge_at, {$7::int8}) end,
        updated_at = case when is_repeated then t.updated_at else clock_timestamp() end
    from {settings $8::int8}, unlocked
    where t.scope = $1::text and t.idempotency_key = $2::text and {by_index}
    returning 1
)
select (select count(*) from replaced) from owned";

/// The column of [`REPLACE_TOKEN`] that is 1 if the record was written, and 0 if the record is locked.
const IS_WRITTEN_COLUMN: usize = 0;

/// Gives a record the token and the lease of `claim`, if the record has the token that the claim replaces.
pub(super) async fn replace_token(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    claim: &Claim,
) -> Result<Fenced, StoreError> {
    let values = [
        Value::scope(id),                              // $1
        Value::key(id),                                // $2
        Value::token(claim.token),                     // $3
        Value::blob(claim.fingerprint.as_bytes()),     // $4
        Value::duration(claim.lease.term),             // $5
        Value::duration(claim.lease.total_lifetime()), // $6
        Value::duration(initial_purge_delay(claim)),   // $7
        Value::integer(SHORT_LOCK_TIMEOUT_MS),         // $8
        Value::token(replaced_token(claim)),           // $9
    ];
    let rows = table.fetch(session, &table.statements().replace_token, &values).await?;

    let Some(row) = rows.first() else {
        return Ok(Fenced::Lost);
    };
    if !read_flag(row, IS_WRITTEN_COLUMN)? {
        return Err(StoreError::unavailable("the record is locked").with_retry(Retry::RowLocked));
    }
    Ok(Fenced::Applied)
}

/// Changes the expiry of an abandoned record, and `purge_at`, the indexed time at which the purge looks at it. The end
/// of its lease stays as it is.
pub(super) const KEEP_ABANDONED: &str = r"
update {table} t set expires_at = t.lease_until + $5::int8 * interval '1 microsecond',
    purge_at = clock_timestamp() + $6::int8 * interval '1 microsecond'
from {settings $4::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'STARTED' and t.lease_until <= clock_timestamp() and t.expires_at > clock_timestamp() and {by_index}
returning 1::int8";

/// Keeps an abandoned record for `lifetime`, counted from the end of its lease.
pub(super) async fn keep_abandoned(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    lifetime: Duration,
) -> Result<Fenced, StoreError> {
    let values = [
        Value::scope(id),                       // $1
        Value::key(id),                         // $2
        Value::token(token),                    // $3
        Value::integer(SHORT_LOCK_TIMEOUT_MS),  // $4
        Value::duration(lifetime),              // $5
        Value::duration(purge_after(lifetime)), // $6
    ];
    let rows = table.fetch(session, &table.statements().keep_abandoned, &values).await?;
    Ok(read_fenced(&rows))
}

/// Deletes a completed record, and inserts it again with another response.
///
/// The deletion makes the foreign key delete the record's receipts, which the store's role may not delete directly. A
/// concurrent claim waits for the commit, and then finds the new row.
pub(super) const ERASE: &str = r"
with removed as (
    delete from {table} t using {settings $4::int8}
    where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
        and t.status = 'COMPLETED' and t.expires_at > clock_timestamp() and {by_index}
    returning t.*
)
insert into {table} (scope, idempotency_key, status, attempt, token, request_hash, response_status, response_body,
    created_at, updated_at, lease_until, expires_at, purge_at)
select scope, idempotency_key, status, attempt, token, request_hash, response_status, $5::bytea,
    created_at, clock_timestamp(), lease_until, expires_at, purge_at
from removed
returning 1::int8";

/// Replaces the response of a completed record, and deletes the record's receipts.
pub(super) async fn erase(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    replacement: &StoredResponse,
) -> Result<Fenced, StoreError> {
    let values = [
        Value::scope(id),                      // $1
        Value::key(id),                        // $2
        Value::token(token),                   // $3
        Value::integer(SHORT_LOCK_TIMEOUT_MS), // $4
        Value::blob(replacement.as_encoded()), // $5
    ];
    let rows = table.fetch(session, &table.statements().erase, &values).await?;
    Ok(read_fenced(&rows))
}

/// Deletes a completed record.
pub(super) const FORGET: &str = r"
delete from {table} t using {settings $4::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'COMPLETED' and t.expires_at > clock_timestamp() and {by_index}
returning 1::int8";

/// Removes a completed record, so that its key counts as new.
pub(super) async fn forget(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
) -> Result<Fenced, StoreError> {
    let values = [
        Value::scope(id),                      // $1
        Value::key(id),                        // $2
        Value::token(token),                   // $3
        Value::integer(SHORT_LOCK_TIMEOUT_MS), // $4
    ];
    let rows = table.fetch(session, &table.statements().forget, &values).await?;
    Ok(read_fenced(&rows))
}

/// Updates the token, the response and the expiry of a completed record.
pub(super) const AMEND: &str = r"
update {table} t set response_body = $5::bytea, token = $6::uuid, response_status = $7::int8,
    expires_at = m.expires, purge_at = m.expires, updated_at = clock_timestamp()
from (select settings.*, {$8::int8} as expires from {settings $4::int8} offset 0) m
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'COMPLETED' and t.expires_at > clock_timestamp() and {by_index}
returning 1::int8";

/// Gives a completed record a new token and a new response, which is kept for `retention` from now.
pub(super) async fn amend(
    table: &Table,
    session: &mut Session,
    id: &RecordId,
    token: Token,
    new_token: Token,
    response: &StoredResponse,
    retention: Duration,
) -> Result<Fenced, StoreError> {
    let values = [
        Value::scope(id),                                  // $1
        Value::key(id),                                    // $2
        Value::token(token),                               // $3
        Value::integer(SHORT_LOCK_TIMEOUT_MS),             // $4
        Value::blob(response.as_encoded()),                // $5
        Value::token(new_token),                           // $6
        Value::integer(response.status().as_u16().into()), // $7
        Value::duration(retention),                        // $8
    ];
    let rows = table.fetch(session, &table.statements().amend, &values).await?;
    Ok(read_fenced(&rows))
}

/// Reads the result of a statement that returns a row only if it has written the record.
fn read_fenced(rows: &[PgRow]) -> Fenced {
    if rows.is_empty() { Fenced::Lost } else { Fenced::Applied }
}
