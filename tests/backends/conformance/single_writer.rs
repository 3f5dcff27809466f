//! The cases about receipts can run in parallel on one database that has a single writer.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use support::hooks::{Hooked, Hooks, Written};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{sleep, timeout},
};
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Lease, ReceiptStatement, RecordId, StoreError, Token},
    testing::{Application, ApplicationTransaction},
};

use super::{bank::Bank, receipts_kit::FLAWS};

/// The default of sqlx for SQLite.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A store whose writes and transactions queue for one lock.
#[derive(Debug)]
struct SingleWriter {
    bank: Bank,
    lock: Arc<Mutex<()>>,
}

struct Shop(Hooked<SingleWriter>);

struct Transaction {
    inner: Box<dyn ApplicationTransaction>,
    _lock: OwnedMutexGuard<()>,
}

impl SingleWriter {
    async fn lock(&self) -> OwnedMutexGuard<()> {
        let lock = timeout(LOCK_TIMEOUT, Arc::clone(&self.lock).lock_owned()).await.expect("the database is locked");
        sleep(Duration::from_millis(2)).await;
        lock
    }
}

#[async_trait]
impl Hooks for SingleWriter {
    fn inner(&self) -> &dyn Store {
        &self.bank
    }

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let _lock = self.lock().await;
        self.bank.claim(id, claim).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        let _lock = self.lock().await;
        self.bank.renew(id, token, lease, steps).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Written {
        let _lock = self.lock().await;
        self.bank.release(id, token).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Written {
        let _lock = self.lock().await;
        self.bank.replace_token(id, claim).await
    }
}

#[async_trait]
impl Application for Shop {
    fn store(&self) -> &dyn Store {
        &self.0
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        let Hooked(database) = &self.0;
        Box::new(Transaction { _lock: database.lock().await, inner: database.bank.begin().await })
    }
}

#[async_trait]
impl ApplicationTransaction for Transaction {
    async fn execute(&mut self, statement: ReceiptStatement) -> Result<(), StoreError> {
        self.inner.execute(statement).await
    }

    async fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.inner.commit().await
    }
}

/// A case must not take its wait for another case's transaction for latency, and keep its own open for that long.
#[tokio::test(start_paused = true)]
async fn parallel_cases_keep_no_call_waiting_until_its_lock_timeout() {
    for stagger in [0, 10, 50, 200].map(Duration::from_millis) {
        let shop = Shop(Hooked(SingleWriter { bank: Bank::new(None), lock: Arc::default() }));
        join_all(FLAWS.iter().zip(0..).map(async |((_, case, _), position)| {
            sleep(stagger * position).await;
            case(&shop).await;
        }))
        .await;
    }
}
