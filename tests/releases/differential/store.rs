//! A database in memory with receipts and transactions, and one process's unreliable connection to it.
//!
//! An outage lasts for a time instead of a number of calls, and other calls take no time. So a version that makes more
//! or fewer calls meets the same faults.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Display,
    future::pending,
    iter::repeat_with,
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::FutureExt;
use http::Extensions;
use tokio::time::{Instant, sleep_until};
use tower_idempotency::{MemoryStore, StoredResponse, store::*};

use crate::{dice::Dice, world::World};

#[derive(Debug, Default)]
pub(crate) struct Database {
    pub(crate) records: MemoryStore,
    /// The receipts of each record, by the hash of their name.
    receipts: Mutex<HashMap<RecordId, BTreeMap<String, StoredResponse>>>,
    /// The parameter of a receipt's statement is its position here.
    statements: Mutex<Vec<(RecordId, Token, String, StoredResponse)>>,
    outage: Mutex<Option<(Outage, Instant)>>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Outage {
    /// `None` stands for all operations.
    operation: Option<Operation>,
    fault: Fault,
    millis: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Claim,
    Renew,
    Complete,
    Remove,
    Read,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    LostCalls,
    LostReplies,
    Stall,
}

#[derive(Debug, Clone)]
pub(crate) struct Connection {
    pub(crate) world: Arc<World>,
    is_dead: Arc<AtomicBool>,
}

/// The transaction of a run, for the handler and for the engine.
#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    connection: Connection,
    id: RecordId,
    token: Token,
    rows: Arc<Mutex<Vec<String>>>,
    monitor: TransactionMonitor,
}

impl Outage {
    pub(crate) fn generate(dice: &mut Dice<'_>) -> Self {
        use Operation::*;
        Self {
            operation: dice.maybe(80, &[Claim, Renew, Renew, Complete, Complete, Remove, Read]),
            fault: dice.pick(&[Fault::LostCalls, Fault::LostReplies, Fault::Stall]),
            millis: dice.pick(&[29, 401, 2_003, 7_001, 45_007]),
        }
    }
}

impl Database {
    pub(crate) fn begin(&self, outage: Outage) {
        *self.outage.lock().unwrap() = Some((outage, Instant::now() + Duration::from_millis(outage.millis)));
    }

    /// Returns the fault that an operation meets now, and the time at which that fault ends.
    fn fault(&self, operation: Operation) -> Option<(Fault, Instant)> {
        let (outage, end) = (*self.outage.lock().unwrap())?;
        let applies = Instant::now() < end && outage.operation.is_none_or(|failing| failing == operation);
        applies.then_some((outage.fault, end))
    }

    async fn is_owner(&self, id: &RecordId, token: Token) -> bool {
        let record = self.records.lookup(id).await.unwrap();
        record.is_some_and(|record| record.token == token && !matches!(record.state, State::Completed(_)))
    }

    /// Executes the statement of a receipt, and returns whether it has succeeded.
    pub(crate) async fn execute(&self, statement: &ReceiptStatement) -> bool {
        let Ok(position) = statement.parameter.parse::<usize>() else { return false };
        let (id, token, name_hash, receipt) = self.statements.lock().unwrap()[position].clone();
        let is_owner = self.is_owner(&id, token).await;
        let mut receipts = self.receipts.lock().unwrap();
        let receipts = receipts.entry(id).or_default();
        let is_added = is_owner && !receipts.contains_key(&name_hash);
        receipts.extend(is_added.then_some((name_hash, receipt)));
        is_added
    }

    /// Lists records in an order that repeats, and without the memory store's yield after each shard.
    pub(crate) fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Page {
        let mut list = self.records.list(filter, after, limit);
        let mut page = repeat_with(|| list.as_mut().now_or_never()).flatten().next().unwrap().unwrap();
        page.records
            .sort_by_key(|record| format!("{:?} {}", record.scope.as_ref().map(|it| it.as_str()), record.key.as_str()));
        page
    }
}

/// Returns whether the engine keeps this record for itself, as it does with the copy of a nested result.
pub(crate) fn is_internal(key: &str) -> bool {
    key.starts_with("~nested:")
}

impl Connection {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self { world: Arc::clone(world), is_dead: Arc::default() }
    }

    /// Makes the process unable to reach anything, so that its tasks no longer matter.
    pub(crate) fn kill(&self) {
        self.is_dead.store(true, Relaxed);
    }

    pub(crate) async fn hang_if_dead(&self) {
        if self.is_dead.load(Relaxed) {
            pending::<()>().await;
        }
    }

    pub(crate) fn note(&self, event: impl Display) {
        if !self.is_dead.load(Relaxed) {
            self.world.note(event);
        }
    }

    fn records(&self) -> &MemoryStore {
        &self.world.database.records
    }

    async fn send<T>(
        &self,
        operation: Operation,
        id: &RecordId,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.hang_if_dead().await;
        self.world.meter.count_call();
        match self.world.database.fault(operation) {
            Some((Fault::LostCalls, _)) => return Err(StoreError::unavailable("the call was lost")),
            Some((Fault::LostReplies, _)) => return call.await.and(Err(StoreError::unavailable("the reply was lost"))),
            // Each call that times out delays its run, so the engine's own records would make their number visible.
            Some((Fault::Stall, end)) if !is_internal(id.key().as_str()) => sleep_until(end).await,
            Some((Fault::Stall, _)) | None => {}
        }
        self.hang_if_dead().await;
        call.await
    }
}

#[async_trait]
impl Store for Connection {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let call = async {
            if self.records().lookup(id).await?.is_none() {
                self.world.database.receipts.lock().unwrap().remove(id);
            }
            let claimed = self.records().claim(id, claim).await;
            self.world.meter.see_records(&self.world.database);
            claimed
        };
        self.send(Operation::Claim, id, call).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.send(Operation::Renew, id, self.records().renew(id, token, lease, steps)).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.send(Operation::Complete, id, self.records().complete(id, token, response, retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.send(Operation::Remove, id, self.records().release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.send(Operation::Read, id, self.records().lookup(id)).await
    }

    /// An expired record counts as absent anyway. These calls are not counted, because their jitter is random.
    async fn purge(&self, _: usize) -> Result<usize, StoreError> {
        Ok(0)
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.send(Operation::Complete, id, self.records().erase(id, token, replacement)).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.send(Operation::Remove, id, self.records().forget(id, token)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.send(Operation::Renew, id, self.records().replace_token(id, claim)).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        Ok(true)
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        let mut statements = self.world.database.statements.lock().unwrap();
        statements.push((id.clone(), token, name_hash.to_owned(), receipt.clone()));
        Ok(ReceiptStatement::new(String::new(), (statements.len() - 1).to_string()))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let database = &self.world.database;
        let call = async {
            let receipts = database.receipts.lock().unwrap().get(id).cloned().unwrap_or_default();
            Ok(database.is_owner(id, token).await.then(|| receipts.into_values().collect()))
        };
        self.send(Operation::Read, id, call).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for Connection {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.hang_if_dead().await;
        self.world.meter.count_call();
        Ok(self.world.database.list(filter, after, limit))
    }

    fn keep_abandoned<'a>(
        &'a self,
        id: &'a RecordId,
        token: Token,
        unsettled: Duration,
    ) -> Option<futures_util::future::BoxFuture<'a, Result<Fenced, StoreError>>> {
        Some(self.send(Operation::Renew, id, self.records().keep_abandoned(id, token, unsettled)?).boxed())
    }
}

impl TransactionalStore for Connection {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let monitor = TransactionMonitor::of(extensions);
        let transaction =
            Transaction { connection: self.clone(), id: id.clone(), token, rows: Arc::default(), monitor };
        extensions.insert(transaction.clone());
        Box::new(transaction)
    }
}

impl Transaction {
    pub(crate) fn write(&self, row: &str) {
        self.monitor.record_use();
        self.rows.lock().unwrap().push(row.to_owned());
    }
}

#[async_trait]
impl StoreTransaction for Transaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        let rows = mem::take(&mut *self.rows.lock().unwrap());
        if rows.is_empty() {
            return Ok(Committed::Untouched);
        }
        let call = async {
            if self.connection.records().complete(&self.id, self.token, response, retention).await? == Fenced::Lost {
                return Ok(Committed::Lost);
            }
            self.connection.note(format!("the database commits the run's writes {rows:?}"));
            Ok(Committed::Applied)
        };
        self.connection.send(Operation::Complete, &self.id, call).await
    }

    async fn rollback(&mut self) {
        self.rows.lock().unwrap().clear();
    }

    fn is_untouched(&self) -> bool {
        self.rows.lock().unwrap().is_empty()
    }
}
