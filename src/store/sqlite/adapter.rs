//! Translates the store's methods into statements, and their rows into results.

use std::{collections::HashMap, iter, sync::Arc, time::Duration};

use async_trait::async_trait;
use serde_json::{Value, json};
use sqlx::{
    Arguments, AssertSqlSafe, Error, Row, Sqlite,
    pool::PoolConnection,
    sqlite::{SqliteArguments, SqliteRow},
};

use super::{
    SqliteStore,
    file::{Table, is_about_values},
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record, RecordId,
        Store, StoreError, Token,
        batch::{Backend, Batching, Call, Kind, Write, WriteResult, Written},
        home::Home,
        lifetime::purge_after,
        sql::{
            failed_claim,
            listing::{self, Listing, Window},
            rows::{self, Columns, Position, identity, record},
        },
    },
};

/// The maximum number of rows that one transaction of a purge removes. All other writes wait for it.
const PURGE_BATCH: usize = 256;

/// The minimum number of free pages that are kept for new records.
const KEPT_PAGES: i64 = 64;

/// One part in this many of the file is kept free, if that is more than `KEPT_PAGES`.
const KEPT_PART: i64 = 8;

const PAGES: &str = "select (select auto_vacuum from pragma_auto_vacuum), (select page_count from pragma_page_count),
    (select freelist_count from pragma_freelist_count)";

#[async_trait]
impl Store for SqliteStore {
    /// Takes one commit, which is shared by all writes that arrive together.
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.writes.claim(id, claim).await.map_err(|error| failed_claim(error, is_about_values))
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.writes.fenced(id, Write::Renew(token, lease, steps.cloned())).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.writes.fenced(id, Write::Complete(token, response.clone(), retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.writes.fenced(id, Write::Release(token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let (scope, key) = identity(id);
        let rows = self.table.read(&self.table.statements.lookup, &[&scope, key], None).await?;
        rows.first().map(|row| record(row, 2)).transpose()
    }

    /// Deletes in short transactions, so that other writes can run between them. Then returns free pages to the file
    /// system.
    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let mut removed = 0;
        while removed < limit {
            let table = Arc::clone(&self.table);
            let wanted = PURGE_BATCH.min(limit - removed);
            let rows = self.table.home.run(async move { table.purge(wanted).await }).await?;
            if rows == 0 {
                break;
            }
            removed += rows;
        }
        if removed > 0 {
            let table = Arc::clone(&self.table);
            let shrunk = self.table.home.run(async move {
                while table.shrink().await? {}
                Ok(())
            });
            shrunk.await?;
        }
        Ok(removed)
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.table.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        Ok(self.table.receipt_statement(id, token, name_hash, receipt))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.table.receipts(id, token, None).await
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.table.receipts(id, token, Some(name_hash)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        let table = Arc::clone(&self.table);
        let id = id.clone();
        let claim = claim.clone();
        // Spawned, because a caller that is not polled for a while would otherwise hold the write connection.
        let task = self.table.home.spawn(async move { table.replace_token(&id, &claim).await });
        task.await.map_err(StoreError::unavailable)?
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.table.erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.table.forget(id, token).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.table.amend(id, token, new_token, response, retention).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for SqliteStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        listing::list(self, filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(self.table.keep(id, token, unsettled)))
    }
}

impl Listing for SqliteStore {
    type Row = SqliteRow;

    async fn by_key(&self, _: &Filter, place: Position, limit: i64) -> Result<Vec<SqliteRow>, StoreError> {
        self.table.read(&self.table.statements.list, &[&*place.scope, &place.key, &place.last], Some(limit)).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<SqliteRow>, StoreError> {
        let bounds = [Some(window.start), window.end, Some(window.reached)].map(|bound| bound.map(round_to_millis));
        self.table.read(&self.table.statements.list_by_purge_at, &[&json!(bounds).to_string()], Some(limit)).await
    }
}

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
        self.writer().await.map_err(|error| self.failed(error))
    }

    /// Sends one transaction. The callers get their results only after its commit.
    async fn send(
        &self,
        writer: &mut PoolConnection<Sqlite>,
        calls: &[Call],
        is_fallback: bool,
    ) -> Result<Vec<WriteResult>, StoreError> {
        if !is_fallback {
            self.truncate_long_wal(writer).await;
        }
        let statements = self.statements.batch(calls.iter().map(|call| call.write.kind()));
        let arguments = arguments(calls).map_err(|error| self.failed(error))?;
        let rows = self.transact(writer, statements, arguments).await.map_err(|error| self.failed(error))?;
        Ok(outcomes(calls, &rows))
    }

    fn may_keep(&self, _: &PoolConnection<Sqlite>) -> bool {
        Arc::strong_count(&self.waiting) == 1
    }
}

impl Table {
    /// Waits for the write lock, as every other write does.
    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.check_once().await?;
        let mut arguments = SqliteArguments::default();
        let rows = async {
            arguments.add(claim_as_json(id, claim).to_string()).map_err(Error::Encode)?;
            self.transact(&mut self.writer_between_batches().await?, &self.statements.replace_token, arguments).await
        };
        let rows = rows.await.map_err(|error| self.failed(error))?;
        Ok(if rows.is_empty() { Fenced::Lost } else { Fenced::Applied })
    }

    /// Removes expired records in one transaction.
    async fn purge(&self, rows: usize) -> Result<usize, StoreError> {
        let mut arguments = SqliteArguments::default();
        let removed = async {
            arguments.add(i64::try_from(rows).unwrap_or(i64::MAX)).map_err(Error::Encode)?;
            self.transact(&mut self.writer_between_batches().await?, &self.statements.purge, arguments).await
        };
        removed.await.map(|removed| removed.len()).map_err(|error| self.failed(error))
    }

    /// Returns some free pages to the file system if there are many. Returns whether it did.
    ///
    /// A file that was created without `auto_vacuum = incremental` keeps its size, and SQLite reuses its free pages.
    async fn shrink(&self) -> Result<bool, StoreError> {
        let shrunk = async {
            let mut connection = self.writer_between_batches().await?;
            let row = sqlx::raw_sql(AssertSqlSafe(PAGES)).fetch_one(&mut *connection).await?;
            let (mode, pages, free): (i64, i64, i64) = (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
            if mode != 2 || free <= KEPT_PAGES.max(pages / KEPT_PART) {
                return Ok(false);
            }
            self.transact(&mut connection, &self.statements.shrink, SqliteArguments::default()).await.map(|_| true)
        };
        shrunk.await.map_err(|error| self.failed(error))
    }
}

/// Reads the result of each call from the rows of a batch: those that existed before, and those that were written.
fn outcomes(calls: &[Call], rows: &[SqliteRow]) -> Vec<WriteResult> {
    let (existing, written): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.len() == COLUMNS);
    let existing: HashMap<_, _> = existing.into_iter().filter_map(|row| Some((row.number(0).ok()??, row))).collect();
    let written: HashMap<_, _> = written.into_iter().filter_map(|row| Some((row.number(0).ok()?, row))).collect();
    let outcome = |(number, call): (i64, &Call)| {
        let existing = existing.get(&number).copied();
        let written = existing.map_or(Ok(None), |row| Ok(written.get(&row.number(1)?).copied()))?;
        outcome_of(&call.write, existing, written)
    };
    (0..).zip(calls).map(outcome).collect()
}

/// Returns the result of a write, from the existing row and from the id and attempt of the row that it wrote.
fn outcome_of(write: &Write, existing: Option<&SqliteRow>, written: Option<&SqliteRow>) -> WriteResult {
    Ok(match (write, existing) {
        (Write::Claim(_), None) => Written::Claimed(Claimed::Acquired { attempt: 1 }),
        (Write::Claim(_), Some(row)) => Written::Claimed(match written {
            Some(row) => Claimed::Acquired { attempt: rows::attempt(row.number(1)?)? },
            None => Claimed::Existing(record(row, 2)?),
        }),
        // A completion is repeated if its reply was lost.
        (Write::Complete(token, ..), Some(row)) if written.is_none() => {
            Written::fenced(row.text(5)? == "COMPLETED" && rows::token(row, 2)? == *token)
        }
        (Write::Renew(..) | Write::Complete(..) | Write::Release(_), _) => Written::fenced(written.is_some()),
    })
}

/// Returns the parameters: lists in JSON, and one blob for all responses, because they would take twice the size in
/// JSON.
pub(super) fn arguments(calls: &[Call]) -> Result<SqliteArguments, Error> {
    let mut all = Vec::with_capacity(calls.len());
    let mut responses = Vec::new();
    let mut lists: [Vec<Value>; Kind::ALL.len()] = Default::default();
    let mut place = |response: &StoredResponse| {
        let start = responses.len() + 1;
        let bytes = response.as_encoded();
        responses.extend_from_slice(bytes);
        (start, bytes.len())
    };
    for call in calls {
        let (scope, key) = identity(&call.id);
        let token = hex(call.write.token().as_uuid().as_bytes());
        let member = match &call.write {
            Write::Claim(claim) => claim_as_json(&call.id, claim),
            Write::Renew(_, lease, steps) => {
                let [term, life, purge] = times(*lease);
                let (start, length) = steps.as_ref().map(&mut place).unzip();
                json!([scope, key, token, term, life, purge, start, length])
            }
            Write::Complete(_, response, retention) => {
                let (start, length) = place(response);
                json!([scope, key, token, response.status().as_u16(), start, length, millis(*retention)])
            }
            Write::Release(_) => json!([scope, key, token]),
        };
        let kind = call.write.kind();
        lists[kind as usize].push(member);
        // For a claim, the whole existing record is read.
        all.push(json!([scope, key, u8::from(kind == Kind::Claim)]));
    }
    let mut arguments = SqliteArguments::default();
    for list in iter::once(all).chain(lists) {
        arguments.add(Value::Array(list).to_string()).map_err(Error::Encode)?;
    }
    arguments.add(responses).map_err(Error::Encode)?;
    Ok(arguments)
}

fn claim_as_json(id: &RecordId, claim: &Claim) -> Value {
    let (scope, key) = identity(id);
    let [term, life, purge] = times(claim.lease);
    let digits = |token: Token| hex(token.as_uuid().as_bytes());
    let hash = hex(claim.fingerprint.as_bytes());
    json!([scope, key, digits(claim.token), hash, term, life, purge, claim.replaces.map(digits)])
}

/// Returns the term of a lease, the lifetime of its record, and the time until its `purge_at`.
fn times(lease: Lease) -> [Option<i64>; 3] {
    [lease.term, lease.life(), purge_after(lease.unsettled)].map(millis)
}

/// Returns whole milliseconds, rounded up, or `None` for a duration that means forever.
fn millis(duration: Duration) -> Option<i64> {
    rows::micros(duration).map(round_to_millis)
}

fn round_to_millis(micros: i64) -> i64 {
    micros / 1000 + i64::from(micros % 1000 > 0)
}

/// The number of columns of an existing row: number of the call, id, token, hash, attempt, status, response, and the
/// time left for the lease.
pub(super) const COLUMNS: usize = 8;
