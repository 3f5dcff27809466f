//! Translates the store's methods into statements, and their rows into results.

use std::{collections::HashMap, iter, slice, sync::atomic::Ordering, time::Duration};

use async_trait::async_trait;
use sqlx::postgres::PgRow;
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    PostgresStore,
    protocol::Value,
    session::{LOCK_TIMEOUT_MS, SPLIT_LOCK_TIMEOUT_MS, Session, Table, is_about_values},
    statements::{BEGIN_LIST, BEGIN_PURGE},
};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, ReceiptStatement, Record, RecordId, Store,
        StoreError, Token,
        batch::{Backend, Batching, Call, Write, WriteResult, Written},
        error::Retry,
        home::Home,
        sql::{
            connections::Purpose,
            failed_claim,
            rows::{self, Columns, MAX_ROWS, Position, identity, is_completed_by, live_record, micros, page},
            server::{MAINTENANCE_TIMEOUT, MAX_TRIES, read, resend_after},
        },
    },
};

/// When the purge first looks at a record that is kept until it is settled, in microseconds.
///
/// This is the usual retention of responses, so the completion does not have to change the index.
const USUAL_RETENTION: Option<i64> = Some(24 * 60 * 60 * 1_000_000);

#[async_trait]
impl Store for PostgresStore {
    /// Takes one round trip, or more if the record exists.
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
        let (table, id) = (self.table.clone(), id.clone());
        read(&self.table.connections.home, async move {
            let mut session = table.acquire().await?;
            let rows = table.fetch(&mut session, &table.statements().lookup, &identities(iter::once(&id))).await?;
            rows.first().map_or(Ok(None), |row| live_record(row, 0))
        })
        .await
    }

    /// Removes records in batches, none of which takes longer than the purge time.
    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let (mut removed, mut batch) = (0, limit);
        while removed < limit && batch > 0 {
            let wanted = batch.min(limit - removed);
            let (table, time) = (self.table.clone(), self.purge_time);
            match self.table.connections.home.run(async move { table.purge_batch(wanted, time).await }).await? {
                Some(rows) => {
                    removed += rows;
                    if rows < wanted {
                        break;
                    }
                }
                None if wanted == 1 => return Err(StoreError::unavailable("a purge of one record took too long")),
                None => batch = wanted.div_ceil(2),
            }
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
        self.table.replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.table.erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.table.forget(id, token).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for PostgresStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        let (table, limit) = (&self.table, limit.clamp(1, MAX_ROWS));
        let (place, is_unbounded) = (Position::after(filter, after)?, filter.wanted_scope().is_none());
        let values = [
            Value::Texts(vec![place.scope.into()]),
            Value::Texts(vec![place.key.into()]),
            Value::Texts(vec![if is_unbounded { "".into() } else { place.last.into() }]),
            Value::Integers(vec![i64::try_from(limit).ok()]),
            Value::Integers(vec![Some(is_unbounded.into())]),
        ];
        let time_limit = table.statement_time.max(MAINTENANCE_TIMEOUT);
        let rows = table.fetch_in_transaction(BEGIN_LIST.to_owned(), time_limit, |all| &all.list, &values).await?;
        let rows = rows.map_err(|error| table.failed(error))?;
        page(filter, limit, &rows)
    }
}

impl Backend for Table {
    type Session = Session;

    fn batching(&self) -> Batching {
        Batching::ByKind
    }

    fn home(&self) -> Option<&Home> {
        Some(&self.connections.home)
    }

    async fn connect(&self) -> Result<Session, StoreError> {
        self.acquire_untested(Purpose::General).await
    }

    async fn connect_for_renewals(&self) -> Result<Session, StoreError> {
        self.acquire_untested(Purpose::Renewal).await
    }

    async fn connect_inline(&self) -> Result<Option<Session>, StoreError> {
        self.acquire_idle().await
    }

    async fn send(
        &self,
        session: &mut Session,
        calls: &[Call],
        is_fallback: bool,
    ) -> Result<Vec<WriteResult>, StoreError> {
        let sent = timeout(resend_after(calls), self.send_batch(session, calls, is_fallback)).await;
        sent.unwrap_or_else(|_| Err(session.time_out().with(Retry::Resend)))
    }

    fn may_keep(&self, session: &Session) -> bool {
        self.connections.may_keep(session)
    }
}

impl Table {
    /// Sends one statement for all calls, and another one for each claim that may take over an existing record.
    async fn send_batch(
        &self,
        session: &mut Session,
        calls: &[Call],
        is_fallback: bool,
    ) -> Result<Vec<WriteResult>, StoreError> {
        let statements = self.statements();
        let lock_timeout = if is_fallback { SPLIT_LOCK_TIMEOUT_MS } else { LOCK_TIMEOUT_MS };
        let statement = match calls {
            [] => return Ok(Vec::new()),
            [call @ Call { write: Write::Claim(claim), .. }] => {
                return Ok(vec![self.claim_one(session, call, claim, lock_timeout).await]);
            }
            [Call { write: Write::Complete(..), .. }] => &statements.complete_one,
            [first, ..] => match first.write {
                Write::Claim(_) => &statements.claim,
                Write::Renew(..) => &statements.renew,
                Write::Complete(..) => &statements.complete,
                Write::Release(_) => &statements.release,
            },
        };
        let mut values = parameters(calls);
        values.push(if statement.is_for_batches {
            batch_settings(lock_timeout)
        } else {
            Value::Integers(vec![Some(lock_timeout)])
        });
        let rows = self.fetch(session, statement, &values).await?;
        let mut rows: HashMap<_, _> = rows.into_iter().filter_map(|row| Some((row.number(0).ok()??, row))).collect();
        let mut outcomes = Vec::with_capacity(calls.len());
        for (number, call) in (1..).zip(calls) {
            outcomes.push(self.outcome(session, call, rows.remove(&number)).await);
        }
        Ok(outcomes)
    }

    /// Returns the result of a call, from the row that its batch returned for it.
    async fn outcome(&self, session: &mut Session, call: &Call, row: Option<PgRow>) -> WriteResult {
        match (&call.write, row) {
            (Write::Claim(claim), row) => match row.map_or(Ok(None), |row| claimed(&row))? {
                Some(claimed) if !claim.may_take_over(&claimed) => self.confirm_claim(session, call, claimed).await,
                _ => self.claim_one(session, call, claim, SPLIT_LOCK_TIMEOUT_MS).await,
            },
            (Write::Complete(token, ..), None) => {
                // This call may have completed the record before.
                let rows = self.fetch(session, &self.statements().lookup, &identities(iter::once(&call.id))).await?;
                let is_applied = rows.first().map_or(Ok(false), |row| is_completed_by(*token, row, 0))?;
                if is_applied {
                    self.confirm(session, call).await?;
                }
                Ok(Written::fenced(is_applied))
            }
            (Write::Renew(..) | Write::Complete(..) | Write::Release(_), row) => Ok(Written::fenced(row.is_some())),
        }
    }

    /// Claims one record with its own statements, which also replace an expired or abandoned record.
    async fn claim_one(&self, session: &mut Session, call: &Call, claim: &Claim, lock_timeout: i64) -> WriteResult {
        let values = claim_parameters(call, claim, lock_timeout);
        for _ in 0..MAX_TRIES {
            let mut rows = self.fetch(session, &self.statements().insert, &values[..values.len() - 1]).await?;
            if rows.is_empty() {
                rows = self.fetch(session, &self.statements().replace, &values).await?;
            }
            if let Some(claimed) = rows.first().map_or(Ok(None), claimed)? {
                return self.confirm_claim(session, call, claimed).await;
            }
            let [scope, key] = identities(iter::once(&call.id));
            let expired = [scope, key, Value::Integers(vec![Some(lock_timeout)])];
            self.fetch(session, &self.statements().remove_expired, &expired).await?;
        }
        Err(StoreError::unavailable("the record kept appearing and disappearing during the claim"))
    }

    /// Confirms a claim that finds its own record, because that counts as acquired.
    async fn confirm_claim(&self, session: &mut Session, call: &Call, claimed: Claimed) -> WriteResult {
        if matches!(&claimed, Claimed::Existing(record) if record.token == call.write.token()) {
            self.confirm(session, call).await?;
        }
        Ok(Written::Claimed(claimed))
    }

    /// Waits until what an earlier try of this call wrote is as durable as any commit.
    async fn confirm(&self, session: &mut Session, call: &Call) -> Result<(), StoreError> {
        let [scope, key] = identities(iter::once(&call.id));
        let token = Value::Uuids(vec![*call.write.token().as_uuid()]);
        let values = [scope, key, token, Value::Integers(vec![Some(LOCK_TIMEOUT_MS)])];
        self.fetch(session, &self.statements().confirm, &values).await.map(drop)
    }

    /// Removes expired records. Returns `None` if it took too long. In that case the server stopped it, and nothing was
    /// removed.
    async fn purge_batch(&self, rows: usize, time_limit: Duration) -> Result<Option<usize>, StoreError> {
        let begin = format!("{BEGIN_PURGE}; set local statement_timeout = {}", time_limit.as_millis());
        let time_limit = time_limit.saturating_add(self.statement_time);
        let values = [
            Value::Integers(vec![Some(i64::try_from(rows).unwrap_or(i64::MAX))]),
            Value::Integers(vec![Some(self.purge_cursor.load(Ordering::Relaxed))]),
        ];
        match self.fetch_in_transaction(begin, time_limit, |all| &all.purge, &values).await? {
            Ok(counted) => {
                let row = counted.first().ok_or_else(|| StoreError::unavailable("the purge returned no row"))?;
                let (removed, last) = (row.number(0)?.unwrap_or(0), row.number(1)?.unwrap_or(0));
                let removed = usize::try_from(removed).unwrap_or_default();
                // After the last record the purge starts again from the beginning, because it skips rows that others
                // have locked.
                self.purge_cursor.store(if removed == rows { last } else { 0 }, Ordering::Relaxed);
                Ok(Some(removed))
            }
            Err(error) if error.as_database_error().is_some_and(|it| it.code().as_deref() == Some("57014")) => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
    }
}

/// Returns the parameters that identify the records of some calls.
pub(super) fn identities<'a>(ids: impl Iterator<Item = &'a RecordId>) -> [Value<'a>; 2] {
    let (scopes, keys) = ids.map(identity).map(|(scope, key)| (scope, key.into())).unzip();
    [Value::Texts(scopes), Value::Texts(keys)]
}

/// Returns the parameters for calls of one kind: scope, key, token, then bytes, then numbers.
pub(super) fn parameters(calls: &[Call]) -> Vec<Value<'_>> {
    let (mut bytes, mut numbers) = (Vec::new(), [const { Vec::new() }; 3]);
    let [first, second, third] = &mut numbers;
    for call in calls {
        match &call.write {
            Write::Claim(claim) => {
                bytes.push(&claim.fingerprint.as_bytes()[..]);
                first.push(micros(claim.lease.term));
                second.push(micros(claim.lease.life()));
                third.push(micros(claim.lease.unsettled).or(USUAL_RETENTION));
            }
            Write::Renew(_, lease, steps) => {
                bytes.push(steps.as_ref().map_or(&[][..], |steps| &steps.as_encoded()[..]));
                first.push(micros(lease.term));
                second.push(micros(lease.life()));
                third.push(micros(lease.unsettled));
            }
            Write::Complete(_, response, retention) => {
                bytes.push(&response.as_encoded()[..]);
                first.push(Some(response.status().as_u16().into()));
                second.push(micros(*retention));
            }
            Write::Release(_) => {}
        }
    }
    let mut values = Vec::with_capacity(9);
    values.extend(identities(calls.iter().map(|call| &call.id)));
    values.push(Value::Uuids(calls.iter().map(|call| *call.write.token().as_uuid()).collect()));
    values.extend((!bytes.is_empty()).then_some(Value::Blobs(bytes)));
    values.extend(numbers.into_iter().filter(|column| !column.is_empty()).map(Value::Integers));
    values
}

/// Returns the parameters for a single claim. The last one is the token that it replaces.
pub(super) fn claim_parameters<'a>(call: &'a Call, claim: &Claim, lock_timeout: i64) -> Vec<Value<'a>> {
    let mut values = parameters(slice::from_ref(call));
    values.push(Value::Integers(vec![Some(lock_timeout)]));
    // No token is nil, so nil replaces nothing.
    values.push(Value::Uuids(vec![claim.replaces.map_or(Uuid::nil(), |token| *token.as_uuid())]));
    values
}

/// Returns the last parameter of a batch: a `limit` that only matters to the planner, and the lock timeout in
/// milliseconds.
pub(super) fn batch_settings(lock_timeout: i64) -> Value<'static> {
    Value::Integers(vec![Some(i64::MAX), Some(lock_timeout)])
}

/// Reads a row of a claim. Returns `None` if the record has expired, or appeared or disappeared during the claim.
fn claimed(row: &PgRow) -> Result<Option<Claimed>, StoreError> {
    match row.number(1)? {
        Some(attempt) => Ok(Some(Claimed::Acquired { attempt: rows::attempt(Some(attempt))? })),
        None => Ok(live_record(row, 2)?.map(Claimed::Existing)),
    }
}
