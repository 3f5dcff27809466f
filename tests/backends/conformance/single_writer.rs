//! The cases about receipts can run in parallel on one database that has a single writer.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use support::hooks::{Hooked, Hooks, Written};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{Instant, sleep, timeout},
};
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Lease, RecordId, StoreError, Token},
    testing::{Application, ApplicationTransaction},
};

use super::{bank::Bank, holding::HoldingTransaction, receipts_kit::FLAWS};

/// The default of sqlx for SQLite.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A store whose writes and transactions queue for one lock.
#[derive(Debug)]
struct SingleWriter {
    bank: Bank,
    /// Guards the total time for which its holders have paused.
    lock: Arc<Mutex<Duration>>,
}

/// An application whose transactions hold the lock of its store.
struct SingleWriterApplication(Hooked<SingleWriter>);

struct Held {
    total: OwnedMutexGuard<Duration>,
    since: Instant,
}

impl Drop for Held {
    fn drop(&mut self) {
        *self.total += self.since.elapsed();
    }
}

impl SingleWriter {
    async fn lock(&self) -> Held {
        let total = timeout(LOCK_TIMEOUT, Arc::clone(&self.lock).lock_owned()).await.expect("the database is locked");
        sleep(Duration::from_millis(2)).await;
        Held { total, since: Instant::now() }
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
impl Application for SingleWriterApplication {
    fn store(&self) -> &dyn Store {
        &self.0
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        let Hooked(database) = &self.0;
        let lock = database.lock().await;
        Box::new(HoldingTransaction::new(database.bank.begin().await, lock))
    }
}

/// A case must not take its wait for another case's transaction for latency, and keep its own open for that long.
#[tokio::test(start_paused = true)]
async fn parallel_cases_keep_no_call_waiting_until_its_lock_timeout() {
    for stagger in [0, 10, 50, 200].map(Duration::from_millis) {
        let application = SingleWriterApplication(Hooked(SingleWriter { bank: Bank::new(None), lock: Arc::default() }));
        join_all(FLAWS.iter().zip(0..).map(async |((_, case, _), position)| {
            sleep(stagger * position).await;
            case(&application).await;
        }))
        .await;
    }
}

/// SQLite's lock is not fair, so one call can wait through the pauses of all cases. Version 0.1.13 paused eleven times
/// for 300 ms, which left just enough of the default lock timeout for the writes.
#[tokio::test(start_paused = true)]
async fn the_pauses_of_all_cases_together_fit_into_one_lock_timeout() {
    let lock = Arc::default();
    let application = SingleWriterApplication(Hooked(SingleWriter { bank: Bank::new(None), lock: Arc::clone(&lock) }));
    join_all(FLAWS.iter().map(|(_, case, _)| case(&application))).await;
    let paused = *lock.lock().await;
    assert!(paused <= 11 * Duration::from_millis(300), "{paused:?}");
}
