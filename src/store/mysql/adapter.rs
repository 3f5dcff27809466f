//! Translates the store's methods into statements, and the server's replies into results.

use std::{borrow::Cow, collections::HashMap, iter, sync::atomic::Ordering, time::Duration};

use async_trait::async_trait;
use sqlx::mysql::MySqlRow;
use tokio::time::{Instant, sleep, timeout};

use super::{
    MySqlStore,
    completions::complete_all,
    protocol::{Value, fill, where_ids},
    session::{Session, Table, is_about_values},
    statements::{BEGIN_READ_COMMITTED, COMMIT, RESTORE, SETTINGS},
};
use crate::{
    response::{StoredResponse, version},
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, ReceiptStatement, Record, RecordId, Store,
        StoreError, Token,
        batch::{Backend, Batching, Call, Write, WriteResult, Written},
        error::Retry,
        home::Home,
        sql::{
            connections::Purpose,
            failed_claim,
            rows::{self, Columns, MAX_ROWS, Position, identity, is_completed_by, live_record, page, token},
            server::{MAX_TRIES, RETRY_DELAY, read, resend_after},
        },
    },
};

/// The maximum number of records that one transaction of a purge removes.
const PURGE_BATCH: usize = 500;

/// The duration that stands for forever. MySQL supports dates up to the year 9999.
const FOREVER: i64 = 7500 * 365 * 24 * 60 * 60 * 1_000_000;

#[async_trait]
impl Store for MySqlStore {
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
        if self.table.sees_receipts().await? {
            self.writes.fenced(id, Write::Release(token)).await
        } else {
            self.table.release_unless_receipt(id, token).await
        }
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let (table, id) = (self.table.clone(), id.clone());
        read(&self.table.connections.home, async move {
            let row = table.read(&mut table.acquire().await?, &id).await?;
            row.map_or(Ok(None), |row| live_record(&row, 2))
        })
        .await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let mut removed = 0;
        while removed < limit {
            let wanted = PURGE_BATCH.min(limit - removed);
            let table = self.table.clone();
            let rows = self.table.connections.home.run(async move { table.purge(wanted).await }).await?;
            removed += rows;
            if rows < wanted {
                break;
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
impl Inspect for MySqlStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        let (table, limit) = (&self.table, limit.clamp(1, MAX_ROWS));
        let place = Position::after(filter, after)?;
        let mut session = table.acquire().await?;
        let (scope, key) = (Value::Bytes(place.scope.as_bytes()), Value::Bytes(place.key.as_bytes()));
        let most = Value::Number(i64::try_from(limit).unwrap_or(i64::MAX));
        let statement = if place.scope == place.last {
            fill(&table.statements().list_in_scope, [scope, key, most])
        } else {
            fill(&table.statements().list, [scope, key, scope, most])
        };
        let replies = table.transact(&mut session, &[statement]).await?;
        page(filter, limit, replies.first().into_iter().flat_map(|reply| &reply.rows))
    }
}

impl Backend for Table {
    type Session = Session;

    fn batching(&self) -> Batching {
        Batching::ByKind
    }

    fn bytes(call: &Call) -> usize {
        // Sent as hexadecimal digits.
        2 * call.bytes() + 512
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
        Ok(self.acquire_idle().await)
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
    /// Sends one transaction with a statement for each call. Claims share one statement, and so do most completions.
    async fn send_batch(
        &self,
        session: &mut Session,
        calls: &[Call],
        is_fallback: bool,
    ) -> Result<Vec<WriteResult>, StoreError> {
        if let (true, [call]) = (is_fallback, calls) {
            self.transact(session, &[self.lock(session, &call.id)]).await?;
        }
        if let Some(Call { write: Write::Claim(_), .. }) = calls.first() {
            return self.claim(session, calls).await;
        }
        let applied = if let Some(statement) = complete_all(&self.statements(), calls) {
            let replies = self.transact(session, &[statement]).await?;
            // A lower count does not say which ones failed, so each is then looked up.
            vec![replies.first().is_some_and(|reply| reply.affected == calls.len() as u64); calls.len()]
        } else {
            let statements: Vec<_> = calls.iter().map(|call| self.statement(call)).collect();
            self.transact(session, &statements).await?.iter().map(|reply| reply.affected > 0).collect()
        };
        let mut outcomes = Vec::with_capacity(calls.len());
        for (at, call) in calls.iter().enumerate() {
            let is_applied = applied.get(at) == Some(&true);
            outcomes.push(match &call.write {
                // This call may have completed the record before.
                Write::Complete(token, ..) if !is_applied => {
                    self.is_completed(session, &call.id, *token).await.map(Written::fenced)
                }
                _ => Ok(Written::fenced(is_applied)),
            });
        }
        Ok(outcomes)
    }

    /// Returns whether a completion that found no record in flight had already taken effect.
    async fn is_completed(&self, session: &mut Session, id: &RecordId, own: Token) -> Result<bool, StoreError> {
        self.read(session, id).await?.map_or(Ok(false), |row| is_completed_by(own, &row, 2))
    }

    /// Claims all absent records together. If some exist, reads them. Then claims each remaining record alone: those
    /// that may be taken over, those that have expired, those that appeared or disappeared in the meantime, and those
    /// whose creator is unclear.
    async fn claim(&self, session: &mut Session, calls: &[Call]) -> Result<Vec<WriteResult>, StoreError> {
        let rows: Vec<_> = calls.iter().map(|call| self.statement(call)).collect();
        let replies = self.transact(session, &[format!("{}{}", self.statements().insert, rows.join(", "))]).await?;
        let inserted = replies.first().map_or(0, |reply| reply.affected);
        if inserted == calls.len() as u64 {
            // Most claims are new, so reading them in the same message would be for nothing.
            return Ok(calls.iter().map(|_| Ok(Written::Claimed(Claimed::Acquired { attempt: 1 }))).collect());
        }
        // If this fails, each is claimed alone, because some may have been inserted.
        let replies = self
            .transact(session, &[self.select(session, calls.iter().map(|call| &call.id))])
            .await
            .unwrap_or_default();
        let rows = replies.iter().flat_map(|reply| &reply.rows);
        let rows: HashMap<_, _> = rows.filter_map(|row| Some((identity_of(row).ok()?, row))).collect();
        let existing = calls.iter().map(|call| {
            let (scope, key) = identity(&call.id);
            let row = *rows.get(&(scope.as_bytes().to_vec(), key.as_bytes().to_vec()))?;
            Some((row, token(row, 3).is_ok_and(|token| token == call.write.token())))
        });
        let existing: Vec<_> = existing.collect();
        let own = existing.iter().flatten().filter(|(_, is_own)| *is_own).count();
        // A repeated claim finds a record with its own token that it created earlier. Then the counts differ, and each
        // record is claimed alone.
        let is_clear = inserted == own as u64;
        let mut outcomes = Vec::with_capacity(calls.len());
        for (call, existing) in calls.iter().zip(existing) {
            let claimed = match existing {
                Some((_, true)) if is_clear => Ok(Some(Claimed::Acquired { attempt: 1 })),
                Some((row, false)) => live_record(row, 2).map(|record| record.map(Claimed::Existing)),
                _ => Ok(None),
            };
            let Write::Claim(claim) = &call.write else { unreachable!("a batch has calls of one kind") };
            outcomes.push(match claimed {
                Ok(Some(claimed)) if !claim.may_take_over(&claimed) => Ok(Written::Claimed(claimed)),
                Ok(_) => self.take_over(session, call, claim).await.map(Written::Claimed),
                Err(error) => Err(error),
            });
        }
        Ok(outcomes)
    }

    /// Claims one record with its own statements, which replace an expired or abandoned record.
    async fn take_over(&self, session: &mut Session, call: &Call, claim: &Claim) -> Result<Claimed, StoreError> {
        let update = fill_takeover(&self.statements().take_over, &call.id, claim);
        // Reusing the row of an expired record would keep its receipts.
        let remove =
            where_ids(&self.statements().delete, [identity(&call.id)].iter().map(as_bytes), session.is_logged());
        let insert = format!("{}{}", self.statements().insert, self.statement(call));
        let mut statements = [remove, update, insert, self.select(session, iter::once(&call.id))];
        for _ in 0..MAX_TRIES {
            let replies = self.transact(session, &statements).await?;
            let affected = |at: usize| replies.get(at).map_or(0, |reply| reply.affected);
            let Some(row) = replies.get(3).and_then(|reply| reply.rows.first()) else {
                // `ignore` may have hidden why the server refuses the row.
                statements[2] = statements[2].replacen("insert ignore", "insert", 1);
                continue;
            };
            if affected(1) + affected(2) > 0 && token(row, 3)? == claim.token {
                return Ok(Claimed::Acquired { attempt: rows::attempt(row.number(5)?)? });
            }
            if let Some(record) = live_record(row, 2)? {
                return Ok(Claimed::Existing(record));
            }
        }
        Err(StoreError::unavailable("the record kept appearing and disappearing during the claim"))
    }

    /// Returns a statement that fails at once if the record is locked. Otherwise the server would wait for at least a
    /// second.
    pub(super) fn lock(&self, session: &Session, id: &RecordId) -> String {
        let held = where_ids(&self.statements().lock, [identity(id)].iter().map(as_bytes), session.is_logged());
        format!("{held} for update nowait")
    }

    /// Reads the row of a record.
    async fn read(&self, session: &mut Session, id: &RecordId) -> Result<Option<MySqlRow>, StoreError> {
        let replies = self.transact(session, &[self.select(session, iter::once(id))]).await?;
        Ok(replies.into_iter().flat_map(|reply| reply.rows).next())
    }

    /// Removes expired records in one transaction. A deadlock with another purge ends only one of them, so this retries
    /// for as long as one statement may take.
    async fn purge(&self, rows: usize) -> Result<usize, StoreError> {
        let start = Instant::now();
        loop {
            match self.remove(&mut self.acquire().await?, rows).await {
                Err(error) if error.retry() == Retry::Conflict && start.elapsed() < self.statement_time => {
                    sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Removes records without locking gaps, so new records do not have to wait.
    async fn remove(&self, session: &mut Session, rows: usize) -> Result<usize, StoreError> {
        let time_limit = self.statement_time;
        let (from, most) = (self.purge_cursor.load(Ordering::Relaxed), i64::try_from(rows).unwrap_or(i64::MAX));
        let due = fill(&self.statements().due, [Value::Number(from), Value::Number(most)]);
        let settings = self.with_limits(SETTINGS, time_limit);
        let begin = format!("{settings}; {BEGIN_READ_COMMITTED}; {due}");
        let replies = self.send(session, time_limit, begin).await?;
        let due = replies.last().map_or(&[][..], |reply| &reply.rows);
        let last = due.last().map_or(Ok(None), |row| row.number(2))?;
        let named = due.iter().map(identity_of).collect::<Result<Vec<_>, _>>()?;
        let ids = named.iter().map(|(scope, key)| (&scope[..], &key[..]));
        let delete = if named.is_empty() {
            String::new()
        } else {
            where_ids(&self.statements().delete, ids, session.is_logged()) + "; "
        };
        let replies = self.send(session, time_limit, format!("{delete}{COMMIT}; {RESTORE}")).await?;
        let removed = replies.first().map_or(0, |reply| usize::try_from(reply.affected).unwrap_or(usize::MAX));
        session.is_busy = false;
        // After the last record the purge starts again from the beginning, because it skips rows that others have
        // locked.
        self.purge_cursor.store(last.filter(|_| removed == rows).unwrap_or_default(), Ordering::Relaxed);
        Ok(removed)
    }

    /// Returns the statement of a call, or the row that a claim inserts.
    pub(super) fn statement(&self, call: &Call) -> String {
        let (scope, key) = identity(&call.id);
        let token = call.write.token();
        let owned =
            [Value::Bytes(scope.as_bytes()), Value::Bytes(key.as_bytes()), Value::Bytes(token.as_uuid().as_bytes())];
        match &call.write {
            Write::Claim(claim) => {
                let hash = iter::once(Value::Bytes(claim.fingerprint.as_bytes()));
                fill(&self.statements().row, owned.into_iter().chain(hash).chain(lease(claim.lease)))
            }
            Write::Renew(_, renewed, steps) => {
                let steps = steps.as_ref().map_or(&[][..], |steps| &steps.as_encoded()[..]);
                let start = &steps[..steps.len().min(version::END)];
                let steps = [start, start, steps].map(Value::Bytes);
                fill(&self.statements().renew, lease(*renewed).into_iter().chain(steps).chain(owned))
            }
            Write::Complete(_, response, retention) => {
                let outcome = [Value::Number(response.status().as_u16().into()), Value::Bytes(response.as_encoded())];
                let retention = [Value::Number(micros(*retention)); 4];
                fill(&self.statements().complete, outcome.into_iter().chain(retention).chain(owned))
            }
            Write::Release(_) => fill(&self.statements().release, owned),
        }
    }

    /// Returns the statement that reads some records.
    pub(super) fn select<'a>(&self, session: &Session, ids: impl Iterator<Item = &'a RecordId>) -> String {
        let ids: Vec<_> = ids.map(identity).collect();
        where_ids(&self.statements().select, ids.iter().map(as_bytes), session.is_logged())
    }
}

/// Fills in a statement that gives a record to a claim.
pub(super) fn fill_takeover(statement: &str, id: &RecordId, claim: &Claim) -> String {
    let (scope, key) = identity(id);
    // No token is nil, so nil replaces nothing.
    let replaces = claim.replaces.map_or([0; 16], |token| *token.as_uuid().as_bytes());
    let owner = [&claim.token.as_uuid().as_bytes()[..], claim.fingerprint.as_bytes()].map(Value::Bytes);
    let record = [scope.as_bytes(), key.as_bytes(), &replaces].map(Value::Bytes);
    fill(statement, owner.into_iter().chain(lease(claim.lease)).chain(record))
}

fn as_bytes<'a>((scope, key): &'a (Cow<'a, str>, &'a str)) -> (&'a [u8], &'a [u8]) {
    (scope.as_bytes(), key.as_bytes())
}

/// Returns the term of a lease, the lifetime of its record, and how long the record is kept unsettled.
fn lease(lease: Lease) -> [Value<'static>; 3] {
    [lease.term, lease.life(), lease.unsettled].map(|duration| Value::Number(micros(duration)))
}

/// Returns whole microseconds, rounded up and limited to what a date can hold.
pub(super) fn micros(duration: Duration) -> i64 {
    rows::micros(duration).unwrap_or(FOREVER)
}

/// Reads the stored scope and key of a row.
fn identity_of(row: &MySqlRow) -> Result<(Vec<u8>, Vec<u8>), StoreError> {
    Ok((row.bytes(0)?.unwrap_or_default(), row.bytes(1)?.unwrap_or_default()))
}
