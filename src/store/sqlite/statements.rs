//! The SQL statements, each with the invariant that it keeps.
//!
//! A batch is one transaction that begins with `begin immediate`, so nothing else writes between its statements. Its
//! calls are JSON arrays, one for each kind. Parameters have names with a `$`, so a number means the same value in all
//! statements of a batch.
//!
//! Times are in milliseconds since 1970. A duration of null means forever, which is stored as the largest integer. Each
//! statement reads the clock once. Durations are returned in microseconds, as by the other databases.

use std::sync::Arc;

use crate::store::{batch::Kind, sql::rows::is_late};

/// The prefix of each statement text, which shows in logs that the statement comes from this crate.
pub(super) const TAG: &str = "/* tower-idempotency */";

/// SQLite's clock in whole milliseconds, which is the clock of the machine.
pub(super) const NOW: &str = "cast(round(unixepoch('subsec') * 1000) as integer)";

/// Stands for forever.
const FOREVER: i64 = i64::MAX;

/// Finds the rows for a list of calls. The cross join keeps the calls in the outer loop. So each row is found by the
/// index, instead of scanning the table for each call.
const ROWS: &str = "json_each({list}) m cross join main.{table} t
        on t.scope = m.value ->> 0 and t.idempotency_key = m.value ->> 1";

/// Removes the expired rows first, so no later statement of the batch has to check for them.
const EXPIRE: &str = "
delete from main.{table} where id in (select t.id from {rows $1} where t.expires_at <= {now});";

/// Reads the existing rows before the batch changes them. Claims insert the missing ones.
const READ: &str = "
select m.key, t.id, t.token, t.request_hash, t.attempt, t.status,
    case when m.value ->> 2 then t.response_body end,
    case when t.lease_until <> {forever} then (t.lease_until - {now}) * 1000 end
from {rows $1};";

/// A claim consists of [`EXPIRE`], [`READ`] and this statement.
///
/// It takes over each abandoned record whose token the claim names, and inserts each absent record.
///
/// Here and below, existing rows are changed with an upsert, because an `update` would scan the table and look through
/// the calls for each row. If one statement fails, the whole batch is rolled back. `insert or rollback` tells SQLite
/// so, which saves the statement its own journal.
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

/// Renews each lease whose record still has its token and is not completed. New steps are in the same blob as
/// responses, and never replace newer ones.
///
/// `purge_at` changes only if it would be too late, or if the record has yet to be marked for the recovery scan.
/// Otherwise its index is not written.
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

/// Completes each record that still has its token and is not completed. All responses are in one blob.
///
/// `purge_at` does not change if it is at most an hour too early.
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

/// Removes each record that still has its token and is not completed.
const RELEASE: &str = "
delete from main.{table} where id in (
    select t.id from {rows $5} where t.token = unhex(m.value ->> 2) and t.status = 'STARTED'
)
returning id, attempt;";

/// Gives a record a new token. The parameter is a claim, as in a batch. Returns a row if the record has the new token,
/// also from an earlier call.
const REPLACE_TOKEN: &str = "
update main.{table} set token = unhex($1 ->> 2), request_hash = unhex($1 ->> 3), updated_at = {now},
    lease_until = {in $1 ->> 4}, expires_at = {in $1 ->> 5}, purge_at = min(purge_at, {in $1 ->> 6})
where scope = $1 ->> 0 and idempotency_key = $1 ->> 1 and token = unhex($1 ->> 7)
    and status = 'STARTED' and expires_at > {now}
returning id;
select id from main.{table}
where scope = $1 ->> 0 and idempotency_key = $1 ->> 1 and token = unhex($1 ->> 2) and expires_at > {now};
commit;";

/// Ends the batch and makes it durable. It is part of the same text, so it is not reached after an error.
const COMMIT: &str = "
commit;";

/// Precedes the completion in a handler's transaction, and checks that this is still the transaction that was begun.
/// The savepoint is gone if SQLite rolled the transaction back after an error, or if the handler ended it.
pub(super) const RELEASE_SAVEPOINT: &str = "release tower_idempotency;";

const LOOKUP: &str = "
select 0, id, token, request_hash, attempt, status, response_body,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end
from main.{table}
where scope = $1 and idempotency_key = $2 and expires_at > {now}";

/// Reads the records after a position by the index on scope and key, so a page costs the same wherever it begins. The
/// length of a response is known without reading it.
const LIST: &str = "
select scope, idempotency_key, attempt, status, response_status, length(response_body), ({now} - created_at) * 1000,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end,
    case when expires_at <> {forever} then (expires_at - {now}) * 1000 end, token
from main.{table} where (scope, idempotency_key) > ($1, $2) and scope <= $3 order by scope, idempotency_key limit $4";

/// Reads the records of a `Window` by the index on `purge_at`. The first parameter has the window's start, its end, and
/// the time that the listing has reached.
const LIST_BY_PURGE_AT: &str = "
select scope, idempotency_key, attempt, status, response_status, length(response_body), ({now} - created_at) * 1000,
    case when lease_until <> {forever} then (lease_until - {now}) * 1000 end,
    case when expires_at <> {forever} then (expires_at - {now}) * 1000 end, token,
    case when purge_at <> {forever} then purge_at * 1000 end
from main.{table} where purge_at between max({in $1 ->> 0}, $1 ->> 2) and {in $1 ->> 1} order by purge_at limit $2";

/// Removes expired records by the index on `purge_at`, up to the requested number. After the first record, it removes
/// no more than about 4 MiB of responses, so the write lock is not held for long. Only the innermost query may take
/// the length, because SQLite knows it there without reading the response.
const PURGE: &str = "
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

/// Moves the last pages of the file to free ones, and returns the space to the file system.
const SHRINK: &str = "pragma incremental_vacuum(512);
commit;";

/// All statements for one table.
#[derive(Debug)]
pub(super) struct Statements {
    /// Indexed by the kinds of call in a batch.
    batches: Vec<Arc<str>>,
    pub(super) complete_in_transaction: Arc<str>,
    pub(super) replace_token: Arc<str>,
    pub(super) lookup: Arc<str>,
    pub(super) list: Arc<str>,
    pub(super) list_by_purge_at: Arc<str>,
    pub(super) purge: Arc<str>,
    pub(super) shrink: Arc<str>,
}

impl Statements {
    pub(super) fn new(table: &str) -> Self {
        let batches = (0..1 << Kind::ALL.len()).map(|kinds| fill(&(batch(kinds) + COMMIT), table)).collect();
        Self {
            batches,
            complete_in_transaction: fill(
                &(RELEASE_SAVEPOINT.to_owned() + &batch(1 << Kind::Complete as usize)),
                table,
            ),
            replace_token: fill(REPLACE_TOKEN, table),
            lookup: fill(LOOKUP, table),
            list: fill(LIST, table),
            list_by_purge_at: fill(LIST_BY_PURGE_AT, table),
            purge: fill(PURGE, table),
            shrink: fill(SHRINK, table),
        }
    }

    /// Returns the statements for a batch with these kinds of call.
    pub(super) fn batch(&self, kinds: impl Iterator<Item = Kind>) -> &Arc<str> {
        &self.batches[kinds.fold(0, |set, kind| set | 1 << kind as usize)]
    }
}

/// Combines the statements that a batch needs. It omits the others, because each statement costs time.
fn batch(kinds: usize) -> String {
    let mut text = format!("{EXPIRE}{READ}");
    for (kind, statement) in Kind::ALL.into_iter().zip([CLAIM, RENEW, COMPLETE, RELEASE]) {
        if kinds & 1 << kind as usize != 0 {
            text.push_str(statement);
        }
    }
    text
}

pub(super) fn fill(text: &str, table: &str) -> Arc<str> {
    let is_late = is_late("{steps}", "t.response_body", |mark| format!("x'{mark}'"));
    let mut text = text.replace("{is_late}", &is_late).replace("{steps}", "substr($6, m.value ->> 6, m.value ->> 7)");
    for list in ["$1", "$2", "$3", "$4", "$5"] {
        text = text.replace(&format!("{{rows {list}}}"), &ROWS.replace("{list}", list));
    }
    while let Some(start) = text.find("{in ") {
        let end = start + text[start..].find('}').expect("a brace is closed");
        let moment = format!("coalesce({{now}} + ({}), {{forever}})", &text[start + 4..end]);
        text.replace_range(start..=end, &moment);
    }
    let text = text.replace("{table}", table).replace("{now}", NOW).replace("{forever}", &FOREVER.to_string());
    format!("{TAG} {}", text.trim_start()).into()
}

#[cfg(test)]
mod tests {
    use sqlx::{AssertSqlSafe, Connection, SqliteConnection, SqlitePool};

    use super::*;
    use crate::store::sqlite::SqliteStore;

    #[test]
    fn a_batch_has_the_statements_of_its_calls_and_no_others() {
        let statements = Statements::new("keys");
        let count = |kinds: &[Kind]| statements.batch(kinds.iter().copied()).matches(';').count();
        assert_eq!(Kind::ALL.map(|kind| count(&[kind])), [5, 4, 4, 4]);
        assert_eq!((count(&Kind::ALL), count(&[Kind::Claim, Kind::Claim])), (8, 5));
    }

    #[tokio::test]
    async fn every_statement_finds_its_rows_by_an_index_and_scans_only_its_members() {
        let table = SqliteStore::new(SqlitePool::connect_lazy("sqlite::memory:").unwrap());
        let statements = Statements::new("idempotency_keys");
        let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        sqlx::raw_sql(AssertSqlSafe(table.ddl())).execute(&mut connection).await.unwrap();
        let all =
            [statements.batch(Kind::ALL.into_iter()), &statements.complete_in_transaction, &statements.replace_token];
        let statements = all.into_iter().chain([
            &statements.lookup,
            &statements.list,
            &statements.list_by_purge_at,
            &statements.purge,
        ]);
        let mut searches = 0;
        for statement in statements.flat_map(|text| text.split(';')) {
            let statement = statement.trim_start_matches(TAG).trim();
            if statement.is_empty() || ["commit", "release"].iter().any(|start| statement.starts_with(start)) {
                continue;
            }
            let plan: Vec<(i64, i64, i64, String)> =
                sqlx::query_as(AssertSqlSafe(format!("explain query plan {statement}")))
                    .fetch_all(&mut connection)
                    .await
                    .unwrap_or_else(|error| panic!("{error}: {statement}"));
            for (.., step) in plan {
                let is_scan = step.starts_with("SCAN") && !step.contains("VIRTUAL TABLE") && !step.contains("subquery");
                assert!(!is_scan, "{step}: {statement}");
                searches += usize::from(step.starts_with("SEARCH"));
            }
        }
        assert!(searches >= 8, "{searches}");
    }
}
