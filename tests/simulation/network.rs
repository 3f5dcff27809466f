//! The store as one instance sees it: across a network that loses and delays calls and replies.

use std::{
    future::pending,
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use http::Extensions;
use tokio::time::{Instant, sleep};
use tower_idempotency::{MemoryStore, StoredResponse, store::*};

use super::{
    ledger::Ledger,
    program::{Failure, OUR_FAILURE},
};

/// The time limit of a store call, in milliseconds.
pub(super) const STORE_TIMEOUT: u64 = 400;

/// The record, token, hash of the name and content of a receipt.
type Statement = (RecordId, Token, String, StoredResponse);

#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) instance: usize,
    pub(super) ledger: Ledger,
    store: Arc<MemoryStore>,
    /// The parameter of a statement is its position here.
    statements: Arc<Mutex<Vec<Statement>>>,
    is_dead: Arc<AtomicBool>,
    cut_until: Arc<Mutex<Instant>>,
}

impl Link {
    pub(super) fn new(instance: usize, ledger: Ledger, store: Arc<MemoryStore>) -> Self {
        Self {
            instance,
            ledger,
            store,
            statements: Arc::default(),
            is_dead: Arc::default(),
            cut_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    pub(super) fn is_dead(&self) -> bool {
        self.is_dead.load(SeqCst)
    }

    /// A moment at which the instance may crash or be cut off. A dead instance never gets past it.
    pub(super) async fn hazard(&self) {
        match self.ledger.roll(100) {
            _ if self.is_dead() => {}
            ..96 => {}
            96 => {
                self.is_dead.store(true, SeqCst);
                self.ledger.lock().may_be_unknown = true;
                self.ledger.note(format!("instance {} crashes", self.instance));
            }
            _ => {
                let time = Duration::from_millis(self.ledger.roll(3000));
                *self.cut_until.lock().unwrap() = Instant::now() + time;
                self.ledger.note(format!("instance {} is cut off for {time:?}", self.instance));
            }
        }
        if self.is_dead() {
            pending::<()>().await;
        }
    }

    async fn send<T, F>(
        &self,
        what: &'static str,
        id: &RecordId,
        call: impl FnOnce(Arc<MemoryStore>, RecordId) -> F,
    ) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.hazard().await;
        if self.ledger.lock().is_spinning() {
            pending::<()>().await;
        }
        let delay = self.ledger.roll(3 * STORE_TIMEOUT);
        let (before, after, has_reply) = match self.ledger.roll(100) {
            _ if Instant::now() < *self.cut_until.lock().unwrap() => return Err(StoreError::unavailable("cut off")),
            ..84 => (0, 0, true),
            84..88 => return Err(StoreError::unavailable("the call was lost")),
            88..92 => (0, 0, false),
            92..95 => (delay, 0, true),
            95..98 => (0, delay, true),
            _ => (delay, delay, false),
        };
        let (call, link, id) = (call(Arc::clone(&self.store), id.clone()), self.clone(), id.clone());
        // A task, because the call arrives even if its caller has given up.
        let reply = tokio::spawn(async move {
            pause(before).await;
            let reply = call.await;
            if !matches!(what, "lookup" | "renew") {
                link.ledger.note(format!("instance {}: {what}, sent {before} ms ago", link.instance));
                link.audit(&id).await;
            }
            pause(after).await;
            reply
        });
        let reply = reply.await.unwrap();
        if has_reply && !self.is_dead() { reply } else { Err(StoreError::unavailable("the reply was lost")) }
    }

    /// Commits a transaction of the application, which consists of the statement of a receipt.
    pub(super) async fn commit(&self, name: &str, statement: ReceiptStatement) -> Result<(), StoreError> {
        let (id, token, name_hash, receipt) =
            self.statements.lock().unwrap()[statement.parameter.parse::<usize>().unwrap()].clone();
        let (ledger, name) = (self.ledger.clone(), name.to_owned());
        let commit = async move |store: Arc<MemoryStore>, id| {
            let is_owner = is_owner(&store, &id, token).await;
            let mut ledger = ledger.lock();
            if !is_owner || ledger.receipts.contains_key(&name_hash) {
                return Err(StoreError::rejected("the statement fails"));
            }
            ledger.receipts.insert(name_hash, receipt);
            ledger.has_effect = true;
            let is_new = ledger.committed.insert(name);
            ledger.require(is_new, "a receipt commits once");
            Ok(())
        };
        self.send("commit a receipt", &id, commit).await
    }

    /// Judges the record after a write.
    async fn audit(&self, id: &RecordId) {
        let record = self.store.lookup(id).await.unwrap();
        let mut ledger = self.ledger.lock();
        if let Some(State::Completed(response)) = record.as_ref().map(|record| &record.state) {
            let body = response.to_response().unwrap().into_body();
            let is_denied = ledger.committed.iter().any(|name| body == format!("{:?}", Failure::uncommitted(name)));
            ledger.require(!is_denied, "a stored response never denies a commit");
            let is_ours = body == OUR_FAILURE;
            return ledger.require(!is_ours, "our failure is never stored as the answer");
        }
        let is_freed = record.is_none() && !ledger.receipts.is_empty();
        ledger.require(!is_freed, "a record with a receipt is never freed");
        let steps = record.map_or(Vec::new(), |record| record.decode_steps().unwrap());
        let is_kept = |name: &String| steps.iter().any(|step| step.name() == name && step.is_finished());
        let are_kept = ledger.finished.difference(&ledger.committed).all(is_kept);
        ledger.require(are_kept, "finished steps only accumulate");
    }
}

async fn is_owner(store: &MemoryStore, id: &RecordId, token: Token) -> bool {
    store
        .lookup(id)
        .await
        .unwrap()
        .is_some_and(|record| record.token == token && !matches!(record.state, State::Completed(_)))
}

pub(super) async fn pause(milliseconds: u64) {
    if milliseconds > 0 {
        sleep(Duration::from_millis(milliseconds)).await;
    }
}

#[async_trait]
impl Store for Link {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let (what, claim) = (if claim.replaces.is_some() { "take over" } else { "claim" }, claim.clone());
        self.send(what, id, async move |store, id| store.claim(&id, &claim).await).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let what = if lease.term.is_zero() { "abandon" } else { steps.map_or("renew", |_| "save steps") };
        let steps = steps.cloned();
        self.send(what, id, async move |store, id| store.renew(&id, token, lease, steps.as_ref()).await).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let response = response.clone();
        self.send("complete", id, async move |store, id| store.complete(&id, token, &response, retention).await).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.send("release", id, async move |store, id| store.release(&id, token).await).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.send("lookup", id, async |store, id| store.lookup(&id).await).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.store.purge(limit).await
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
        let mut statements = self.statements.lock().unwrap();
        statements.push((id.clone(), token, name_hash.to_owned(), receipt.clone()));
        Ok(ReceiptStatement::new(String::new(), (statements.len() - 1).to_string()))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let ledger = self.ledger.clone();
        let read = async move |store: Arc<MemoryStore>, id| {
            Ok(is_owner(&store, &id, token).await.then(|| ledger.lock().receipts.values().cloned().collect()))
        };
        self.send("lookup", id, read).await
    }
}

/// The transaction of a run, for the handler and for the engine.
#[derive(Debug, Clone)]
pub(super) struct Transaction {
    link: Link,
    id: RecordId,
    token: Token,
    rows: Arc<Mutex<Vec<String>>>,
    monitor: TransactionMonitor,
}

impl Transaction {
    pub(super) fn write(&self, row: &str) {
        self.monitor.record_use();
        self.rows.lock().unwrap().push(row.to_owned());
    }
}

impl TransactionalStore for Link {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let transaction = Transaction {
            link: self.clone(),
            id: id.clone(),
            token,
            rows: Arc::default(),
            monitor: TransactionMonitor::of(extensions),
        };
        extensions.insert(transaction.clone());
        Box::new(transaction)
    }
}

#[async_trait]
impl StoreTransaction for Transaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        let rows = mem::take(&mut *self.rows.lock().unwrap());
        if rows.is_empty() {
            return Ok(Committed::Untouched);
        }
        let (token, response, ledger) = (self.token, response.clone(), self.link.ledger.clone());
        let commit = async move |store: Arc<MemoryStore>, id| {
            if store.complete(&id, token, &response, retention).await? == Fenced::Lost {
                return Ok(Committed::Lost);
            }
            ledger.lock().rows.extend(rows);
            Ok(Committed::Applied)
        };
        self.link.send("commit", &self.id, commit).await
    }

    async fn rollback(&mut self) {
        self.rows.lock().unwrap().clear();
    }
}
