//! Writes the calls of many concurrent requests in one SQLite transaction, so that they share one wait for the disk.
//!
//! A *record* is the row for one idempotency key in one *scope* (a tenant or user). Its `token` identifies the request
//! that owns it until `lease_until`. If that *lease* expires without a response, as after a crash, the record is
//! *abandoned*, and a retry may *take it over*. A call is one of four kinds of write:
//!
//! | kind | what it does | statement | its calls are in |
//! | --- | --- | --- | --- |
//! | claim | creates a record, or takes one over | [`CLAIM`] | `$2` |
//! | renewal | extends the lease, and may save the handler's progress, its *step list* | [`RENEW`] | `$3` |
//! | completion | stores the response | [`COMPLETE`] | `$4` |
//! | release | deletes the record, so that a retry starts anew | [`RELEASE`] | `$5` |
//!
//! The batcher passes the calls to [`Backend::send`], with at most one call for each record. A batch is one SQL text:
//! [`EXPIRE`] and [`READ`] for all calls (`$1`), the statement of each kind that occurs, and [`COMMIT`]. It holds the
//! write lock from its start, so nothing else writes in between. [`BatchRows`] then works out each call's result.
//!
//! # How to read the SQL
//!
//! Each of `$1` to `$5` is a JSON array with one element for each call, and that element is an array of values:
//!
//! ```text
//! $5 = [["alice", "key-1", "9f…"], ["bob", "key-2", "03…"]]      two releases
//! ```
//!
//! In a statement, `m` is one such call, and `t` is its record. So `m.value ->> 2` is the call's third value, here its
//! token. The function below each statement lists the values by position, and has to change together with it. Responses
//! and step lists would take twice their size in JSON, so they are concatenated in the blob `$6`.
//!
//! | placeholder | meaning |
//! | --- | --- |
//! | `{rows $n}` | each call in `$n` that has a record, joined with that record ([`ROWS`]) |
//! | `{table}`, `{now}`, `{forever}` | the table, the time in milliseconds since 1970, and the time that never comes |
//! | `{in X}` | the time `X` milliseconds from now, or forever if `X` is null |
//!
//! A record counts as gone from `expires_at` on. The cleanup finds it by the indexed column `purge_at`, which may be
//! earlier than that, but never later. So the statements leave a slightly early `purge_at` alone, and save an index
//! write.

use std::{collections::HashMap, time::Duration};

use http::StatusCode;
use serde_json::{Value, json};
use sqlx::{Row, Sqlite, pool::PoolConnection, sqlite::SqliteRow};

use super::{
    statements::{Query, millis, query, token_hex},
    table::Table,
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        Claim, Claimed, Fenced, Lease, StoreError, Token,
        batch::{Backend, Batching, Call, Kind, SendMode, Write, WriteResult, Written},
        home::Home,
        lifetime::purge_after,
        sql::rows::{self, COMPLETED, Columns, is_late, record_column, stored_id},
    },
};

impl Backend for Table {
    type Session = PoolConnection<Sqlite>;

    /// SQLite's throughput is limited by the number of commits, because it has one writer at a time and each commit
    /// waits for an fsync.
    fn batching(&self) -> Batching {
        Batching::Mixed
    }

    fn home(&self) -> Option<&Home> {
        Some(&self.home)
    }

    async fn connect(&self) -> Result<PoolConnection<Sqlite>, StoreError> {
        self.check_once().await?;
        self.acquire_writer().await.map_err(|error| self.to_store_error(error))
    }

    async fn send(
        &self,
        writer: &mut PoolConnection<Sqlite>,
        calls: &[Call],
        mode: SendMode,
    ) -> Result<Vec<WriteResult>, StoreError> {
        // Truncating the write-ahead log can take seconds. That is skipped when a failed batch is being resent in parts
        // (`SendMode::Fallback`), because all other calls are waiting for those parts.
        if mode == SendMode::Batch {
            self.wal.truncate_if_large(writer).await;
        }

        let statements = self.statements.batch(calls.iter().map(|call| call.write.kind()));
        let query = Parameters::of(calls).bind(query(statements));
        let rows = self.transact(writer, query).await.map_err(|error| self.to_store_error(error))?;
        Ok(results(calls, &rows))
    }

    /// Returns whether the batcher may keep the only write connection for its next batch. It may not if another caller
    /// wants it, because a steady stream of batches would starve handlers and the cleanup.
    fn may_keep(&self, _: &PoolConnection<Sqlite>) -> bool {
        !self.is_writer_wanted()
    }
}

/// The parameters of a batch.
#[derive(Default)]
pub(super) struct Parameters {
    /// One element for every call, in the order of the batch.
    all_calls: Vec<Value>,
    claims: Vec<Value>,
    renewals: Vec<Value>,
    completions: Vec<Value>,
    releases: Vec<Value>,
    /// The responses of all completions and the step lists of all renewals, one after the other.
    bodies: Vec<u8>,
}

/// Where a response or a step list lies in [`Parameters::bodies`], as the arguments of SQL's `substr`.
#[derive(Clone, Copy)]
struct BodyRange {
    /// The position of the first byte, starting at 1.
    start: usize,
    length: usize,
}

impl Parameters {
    pub(super) fn of(calls: &[Call]) -> Self {
        let mut parameters = Self { all_calls: Vec::with_capacity(calls.len()), ..Self::default() };
        for call in calls {
            parameters.add(call);
        }
        parameters
    }

    /// Binds the parameters to the statements of a batch. The statements write `$1` instead of `?`, so that they can
    /// all use the same values.
    pub(super) fn bind(self, query: Query) -> Query {
        query
            .bind(Value::Array(self.all_calls).to_string()) // $1
            .bind(Value::Array(self.claims).to_string()) // $2
            .bind(Value::Array(self.renewals).to_string()) // $3
            .bind(Value::Array(self.completions).to_string()) // $4
            .bind(Value::Array(self.releases).to_string()) // $5
            .bind(self.bodies) // $6
    }

    fn add(&mut self, call: &Call) {
        let (scope, key) = stored_id(&call.id);
        self.all_calls.push(read_values(&scope, key, call.write.kind()));

        match &call.write {
            Write::Claim(claim) => self.claims.push(claim_values(&scope, key, claim)),
            Write::Renew { token, lease, steps } => {
                let steps = steps.as_ref().map(|steps| self.append_body(steps));
                self.renewals.push(renewal_values(&scope, key, *token, *lease, steps));
            }
            Write::Complete { token, response, retention } => {
                let body = self.append_body(response);
                self.completions.push(completion_values(&scope, key, *token, response.status(), body, *retention));
            }
            Write::Release(token) => self.releases.push(release_values(&scope, key, *token)),
        }
    }

    fn append_body(&mut self, body: &StoredResponse) -> BodyRange {
        let bytes = body.as_encoded();
        let range = BodyRange { start: self.bodies.len() + 1, length: bytes.len() };
        self.bodies.extend_from_slice(bytes);
        range
    }
}

/// Returns the template of a batch with these kinds of write, without its commit. The statements for other kinds are
/// omitted, because each statement costs time.
///
/// This replaces the placeholders that only batches have, and leaves the others to `statements::fill`.
pub(super) fn template(kinds: impl IntoIterator<Item = Kind>) -> String {
    let mut text = format!("{EXPIRE}{READ}");
    for kind in kinds {
        text.push_str(match kind {
            Kind::Claim => CLAIM,
            Kind::Renew => RENEW,
            Kind::Complete => COMPLETE,
            Kind::Release => RELEASE,
        });
    }

    for list in ["$1", "$2", "$3", "$4", "$5"] {
        text = text.replace(&format!("{{rows {list}}}"), &ROWS.replace("{list}", list));
    }
    let are_steps_late = is_late(NEW_STEPS, "t.response_body", |digits| format!("x'{digits}'"));
    text.replace("{is_late}", &are_steps_late).replace("{steps}", NEW_STEPS)
}

/// What `{rows $n}` stands for: each call `m` in the list `$n`, joined with its record `t`.
///
/// The cross join keeps the calls in the outer loop. So each row is found by the index, instead of scanning the table
/// for each call.
const ROWS: &str = "json_each({list}) m cross join main.{table} t
        on t.scope = m.value ->> 0 and t.idempotency_key = m.value ->> 1";

/// Removes the expired rows first, so no later statement of the batch has to check for them.
const EXPIRE: &str = "
delete from main.{table} where id in (select t.id from {rows $1} where t.expires_at <= {now});";

/// Reads the records that exist before the batch changes them. `m.key` is the position of the call in the JSON array.
///
/// The columns are read by position, through [`existing_column`] and [`record_column`]. The last one is the rest of the
/// lease in microseconds.
const READ: &str = "
select m.key, t.id, t.token, t.request_hash, t.attempt, t.status,
    case when m.value ->> 2 then t.response_body end,
    case when t.lease_until <> {forever} then (t.lease_until - {now}) * 1000 end
from {rows $1};";

/// The columns of the rows that [`READ`] returns.
mod existing_column {
    /// The position of the call in its batch, starting at 0.
    pub(super) const CALL_INDEX: usize = 0;
    pub(super) const ROW_ID: usize = 1;
    /// The first of the columns that `rows::record` reads.
    pub(super) const RECORD: usize = 2;
    /// The number of columns. [`is_changed_row`] recognizes the rows of `READ` by it, so it has to match that
    /// statement, and no write may return as many columns.
    pub(super) const COUNT: usize = 8;
}

/// Returns a call's values for [`EXPIRE`] and [`READ`].
fn read_values(scope: &str, key: &str, kind: Kind) -> Value {
    // Only a claim returns the existing record to its caller.
    let needs_body = kind == Kind::Claim;
    json!([
        scope,                // 0
        key,                  // 1
        u8::from(needs_body), // 2
    ])
}

/// Two statements. The first takes over each abandoned record whose old token a claim names. The second inserts each
/// record that does not exist. A claim that does neither gets the existing record from [`READ`].
///
/// The SQL has three oddities:
///
/// * The first statement is an update, written as an insert that always conflicts. A real `update` would scan the
///   table, and look through the calls for each row. [`RENEW`] and [`COMPLETE`] use the same form.
/// * `insert or rollback` tells SQLite that a failure ends the whole batch. It then needs no journal to undo only this
///   statement.
/// * Without `where true`, SQLite would parse the `on` of `on conflict` as the condition of a join.
const CLAIM: &str = "
insert into main.{table} (id, scope, idempotency_key, status, attempt, token, request_hash, created_at, updated_at,
    lease_until, expires_at, purge_at)
select t.id, t.scope, t.idempotency_key, t.status, t.attempt + 1, unhex(m.value ->> 2), unhex(m.value ->> 3),
    t.created_at, {now}, {in m.value ->> 4}, {in m.value ->> 5}, {in m.value ->> 6}
from {rows $2}
where m.value ->> 7 is not null and t.token = unhex(m.value ->> 7) and t.status = 'STARTED' and t.lease_until <= {now}
on conflict do update set attempt = excluded.attempt, token = excluded.token, request_hash = excluded.request_hash,
    updated_at = excluded.updated_at, lease_until = excluded.lease_until, expires_at = excluded.expires_at,
    purge_at = excluded.purge_at
returning id, attempt;
insert or rollback into main.{table} (scope, idempotency_key, status, attempt, token, request_hash, created_at, updated_at,
    lease_until, expires_at, purge_at)
select m.value ->> 0, m.value ->> 1, 'STARTED', 1, unhex(m.value ->> 2), unhex(m.value ->> 3),
    {now}, {now}, {in m.value ->> 4}, {in m.value ->> 5}, {in m.value ->> 6}
from json_each($2) m
where true
on conflict (scope, idempotency_key) do nothing;";

/// Returns a call's values for [`CLAIM`]. `REPLACE_TOKEN` in `unbatched.rs` reads the same positions.
///
/// `lease.term` is the length of the lease, and `lease.unsettled` is how long the record is kept if it is abandoned.
pub(super) fn claim_values(scope: &str, key: &str, claim: &Claim) -> Value {
    json!([
        scope,                                      // 0
        key,                                        // 1
        token_hex(claim.token),                     // 2
        hex(claim.fingerprint.as_bytes()),          // 3
        millis(claim.lease.term),                   // 4: for `lease_until`
        millis(claim.lease.total_lifetime()),       // 5: for `expires_at`
        millis(purge_after(claim.lease.unsettled)), // 6: for `purge_at`
        claim.replaces.map(token_hex),              // 7: null unless this is a takeover
    ])
}

/// Renews each lease whose record still has its token and is not completed.
///
/// Until there is a response, `response_body` holds the step list. A renewal that was delayed may carry an older list
/// than the stored one. `{is_late}` detects that, and the stored list then stays.
///
/// `purge_at` stays if it is at most a year (`365 * 86400000` ms) before the wanted time. The gap is bigger when a
/// record has to be *marked* as unfinished work. [`purge_after`] then asks for a time that is decades away, by which a
/// background task finds such records.
const RENEW: &str = "
insert into main.{table} (id, scope, idempotency_key, status, attempt, token, request_hash, created_at, updated_at,
    lease_until, expires_at, purge_at, response_body)
select t.id, t.scope, t.idempotency_key, t.status, t.attempt, t.token, t.request_hash, t.created_at, {now},
    {in m.value ->> 3}, {in m.value ->> 4},
    case when t.purge_at between {in m.value ->> 5} - 365 * 86400000 and {in m.value ->> 5}
        then t.purge_at else {in m.value ->> 5} end,
    case when {is_late} then t.response_body else coalesce({steps}, t.response_body) end
from {rows $3}
where t.token = unhex(m.value ->> 2) and t.status = 'STARTED'
on conflict do update set updated_at = excluded.updated_at, lease_until = excluded.lease_until,
    expires_at = excluded.expires_at, purge_at = excluded.purge_at, response_body = excluded.response_body
returning id, attempt;";

/// What `{steps}` stands for in [`RENEW`]: the renewal's step list, or null if it has none.
const NEW_STEPS: &str = "substr($6, m.value ->> 6, m.value ->> 7)";

/// Returns a call's values for [`RENEW`].
fn renewal_values(scope: &str, key: &str, token: Token, lease: Lease, steps: Option<BodyRange>) -> Value {
    json!([
        scope,                                // 0
        key,                                  // 1
        token_hex(token),                     // 2
        millis(lease.term),                   // 3: for `lease_until`
        millis(lease.total_lifetime()),       // 4: for `expires_at`
        millis(purge_after(lease.unsettled)), // 5: for `purge_at`
        steps.map(|steps| steps.start),       // 6
        steps.map(|steps| steps.length),      // 7
    ])
}

/// Stores the response of each record that still has its token and is not completed.
///
/// `purge_at` stays if it is at most an hour (`3600000` ms) before the new `expires_at`.
const COMPLETE: &str = "
insert into main.{table} (id, scope, idempotency_key, status, attempt, token, request_hash, created_at, updated_at,
    lease_until, expires_at, purge_at, response_status, response_body)
select t.id, t.scope, t.idempotency_key, 'COMPLETED', t.attempt, t.token, t.request_hash, t.created_at, {now},
    t.lease_until, {in m.value ->> 6},
    case when t.purge_at between {in m.value ->> 6} - 3600000 and {in m.value ->> 6}
        then t.purge_at else {in m.value ->> 6} end,
    m.value ->> 3, substr($6, m.value ->> 4, m.value ->> 5)
from {rows $4}
where t.token = unhex(m.value ->> 2) and t.status = 'STARTED'
on conflict do update set status = excluded.status, updated_at = excluded.updated_at, expires_at = excluded.expires_at,
    purge_at = excluded.purge_at, response_status = excluded.response_status, response_body = excluded.response_body
returning id, attempt;";

/// Returns a call's values for [`COMPLETE`].
fn completion_values(
    scope: &str,
    key: &str,
    token: Token,
    status: StatusCode,
    response: BodyRange,
    retention: Duration,
) -> Value {
    json!([
        scope,             // 0
        key,               // 1
        token_hex(token),  // 2
        status.as_u16(),   // 3
        response.start,    // 4
        response.length,   // 5
        millis(retention), // 6: for `expires_at` and `purge_at`
    ])
}

/// Removes each record that still has its token and is not completed.
const RELEASE: &str = "
delete from main.{table} where id in (
    select t.id from {rows $5} where t.token = unhex(m.value ->> 2) and t.status = 'STARTED'
)
returning id, attempt;";

/// Returns a call's values for [`RELEASE`].
fn release_values(scope: &str, key: &str, token: Token) -> Value {
    json!([
        scope,            // 0
        key,              // 1
        token_hex(token), // 2
    ])
}

/// The columns that a write returns for each existing record that it has changed.
mod changed_column {
    pub(super) const ROW_ID: usize = 0;
    pub(super) const ATTEMPT: usize = 1;
}

/// Ends the batch and makes it durable. It is part of the same text, so it is not reached after an error.
pub(super) const COMMIT: &str = "
commit;";

/// Returns whether a row comes from a write that has changed its record, and not from [`READ`]. The rows of all
/// statements arrive in one list, and differ only in their number of columns.
pub(super) fn is_changed_row(row: &SqliteRow) -> bool {
    row.len() != existing_column::COUNT
}

/// Returns the result of each call, given all rows of its batch.
fn results(calls: &[Call], rows: &[SqliteRow]) -> Vec<WriteResult> {
    let rows = BatchRows::new(rows);
    (0..).zip(calls).map(|(index, call)| rows.result(index, &call.write)).collect()
}

/// The rows that a batch has returned.
#[derive(Default)]
struct BatchRows<'a> {
    /// The rows of [`READ`], by the index of their call.
    existing: HashMap<i64, &'a SqliteRow>,
    /// The rows of the writes, by the row ID of their record. `returning` can name only columns of the table, so these
    /// rows lack the index of their call.
    changed: HashMap<Option<i64>, &'a SqliteRow>,
}

impl<'a> BatchRows<'a> {
    fn new(rows: &'a [SqliteRow]) -> Self {
        let mut sorted = Self::default();
        for row in rows {
            if is_changed_row(row) {
                if let Ok(row_id) = row.number(changed_column::ROW_ID) {
                    sorted.changed.insert(row_id, row);
                }
            } else if let Ok(Some(call_index)) = row.number(existing_column::CALL_INDEX) {
                sorted.existing.insert(call_index, row);
            }
        }
        sorted
    }

    /// Returns the result of the write at this position in the batch. It follows from two facts: whether the record
    /// existed before the batch, and whether the write has changed it.
    ///
    /// `Fenced::Lost` means that the caller no longer owns the record, so its write had no effect.
    fn result(&self, call_index: i64, write: &Write) -> WriteResult {
        let Some(&existing) = self.existing.get(&call_index) else {
            // A claim has inserted the missing record. The caller of any other write has lost its record.
            return Ok(match write {
                Write::Claim(_) => Written::Claimed(Claimed::Acquired { attempt: 1 }),
                Write::Renew { .. } | Write::Complete { .. } | Write::Release(_) => Written::Fenced(Fenced::Lost),
            });
        };
        let row_id = existing.number(existing_column::ROW_ID)?;

        match (write, self.changed.get(&row_id)) {
            (Write::Claim(_), Some(taken_over)) => {
                let attempt = rows::attempt(taken_over.number(changed_column::ATTEMPT)?)?;
                Ok(Written::Claimed(Claimed::Acquired { attempt }))
            }
            (Write::Claim(_), None) => {
                let record = rows::record(existing, existing_column::RECORD)?;
                Ok(Written::Claimed(Claimed::Existing(record)))
            }
            (Write::Renew { .. } | Write::Complete { .. } | Write::Release(_), Some(_)) => {
                Ok(Written::Fenced(Fenced::Applied))
            }
            // A completion is repeated if its reply was lost, and then finds that it has already been applied.
            (Write::Complete { token, .. }, None) => is_completed_by(existing, *token).map(Written::fenced),
            (Write::Renew { .. } | Write::Release(_), None) => Ok(Written::Fenced(Fenced::Lost)),
        }
    }
}

/// Returns whether a row of [`READ`] shows a record that was completed with this token.
fn is_completed_by(existing: &SqliteRow, token: Token) -> Result<bool, StoreError> {
    let status = existing.text(existing_column::RECORD + record_column::STATUS)?;
    Ok(status == COMPLETED && rows::token(existing, existing_column::RECORD + record_column::TOKEN)? == token)
}
