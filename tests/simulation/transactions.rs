//! The simulated application database, with the runs' transactions and the transactions that have a receipt.

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use http::Extensions;
use tower_idempotency::{Attempt, MemoryStore, StoredResponse, store::*};

use super::{
    ledger::{Fate, Ledger, Row},
    network::{Link, STORE_TIMEOUT, is_owner, pause},
    program::Line,
    world::{Statement, Trouble, World},
};

pub(super) const RUN_TROUBLES: [Trouble; 3] =
    [Trouble::FailingStatement, Trouble::DeferredConstraint, Trouble::LostConnection];

/// The network adds lost replies and late commits.
pub(super) const RECEIPT_TROUBLES: [Trouble; 3] =
    [Trouble::FailingStatement, Trouble::DeferredConstraint, Trouble::NoCommit];

#[async_trait]
impl World for Link {
    fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    fn store(&self) -> Arc<dyn TransactionalStore> {
        Arc::new(self.clone())
    }

    fn limits(&self) -> (Duration, Duration) {
        (Duration::from_millis(1200), Duration::from_millis(STORE_TIMEOUT))
    }

    fn is_repeatable(&self) -> bool {
        true
    }

    async fn hazard(&self) {
        self.may_break().await;
    }

    async fn work(&self) {
        pause(self.roll(if self.roll(6) == 5 { 3000 } else { 200 })).await;
    }

    async fn write(&self, run: usize, attempt: &Attempt, lines: &[Line]) -> Vec<bool> {
        let transaction = attempt.transaction::<Transaction>().unwrap();
        lines.iter().map(|line| transaction.write(run, &line.row)).collect()
    }

    async fn commit(&self, _: usize, row: &str, receipt: Statement<'_>) -> bool {
        let trouble = self.ledger.trouble(row, &RECEIPT_TROUBLES).filter(|_| self.roll(3) > 0);
        if let Some(trouble) = trouble {
            self.ledger.occurs(trouble.in_receipt());
            if trouble == Trouble::DeferredConstraint || trouble == Trouble::NoCommit && self.roll(2) == 1 {
                let _ = receipt();
            }
            return trouble == Trouble::NoCommit;
        }
        let Some((id, token, name_hash, receipt)) = self.statement(&receipt()) else { return false };
        let (ledger, name) = (self.ledger.clone(), row.to_owned());
        let commit = async move |store: Arc<MemoryStore>, id| {
            let is_owner = is_owner(&store, &id, token).await;
            let mut ledger = ledger.lock();
            let receipts = ledger.receipts.entry(id.key().as_str().to_owned()).or_default();
            if !is_owner || receipts.contains_key(&name_hash) {
                return Err(StoreError::rejected("the statement fails"));
            }
            receipts.insert(name_hash, receipt);
            ledger.has_effect = true;
            ledger.rows.push(Row { name, run: None });
            Ok(())
        };
        self.send("commit a receipt", &id, commit).await.is_ok()
    }
}

/// The transaction of a run, for the handler and for the engine.
#[derive(Debug, Clone)]
struct Transaction {
    link: Link,
    id: RecordId,
    token: Token,
    content: Arc<Mutex<(Vec<Row>, Fate)>>,
    monitor: TransactionMonitor,
}

impl Transaction {
    fn write(&self, run: usize, name: &str) -> bool {
        let ledger = &self.link.ledger;
        self.monitor.record_use();
        let trouble = ledger.trouble(name, &RUN_TROUBLES).filter(|_| self.link.roll(2) > 0);
        let (rows, fate) = &mut *self.content.lock().unwrap();
        if let Some(trouble) = trouble {
            ledger.occurs(trouble.in_run());
            match trouble {
                Trouble::DeferredConstraint => *fate = Fate::Doomed.max(*fate),
                Trouble::LostConnection => *fate = Fate::Ended,
                _ => return false,
            }
            ledger.befalls(run, *fate);
        }
        if *fate == Fate::Ended {
            self.monitor.set_failed(true);
            return false;
        }
        rows.push(Row { name: name.to_owned(), run: Some(run) });
        true
    }
}

impl TransactionalStore for Link {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let transaction = Transaction {
            link: self.clone(),
            id: id.clone(),
            token,
            content: Arc::default(),
            monitor: TransactionMonitor::of(extensions),
        };
        extensions.insert(transaction.clone());
        Box::new(transaction)
    }
}

#[async_trait]
impl StoreTransaction for Transaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        let (rows, fate) = mem::take(&mut *self.content.lock().unwrap());
        if fate != Fate::Sound {
            return Err(StoreError::unavailable("the database refuses the commit"));
        }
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
        self.content.lock().unwrap().0.clear();
    }

    fn is_untouched(&self) -> bool {
        matches!(&*self.content.lock().unwrap(), (rows, Fate::Sound) if rows.is_empty())
    }
}
