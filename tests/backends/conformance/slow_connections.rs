//! A pool that is slow to open its connections changes no verdict of the conformance kit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use support::hooks::{Hooked, Hooks, Receipts, Written};
use tokio::time::sleep;
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Lease, Record, RecordId, StoreError, Token},
    testing::{Application, ApplicationTransaction},
};

use super::{bank::Overriding, holding::HoldingTransaction, receipts_kit::FLAWS, slow_stores::passes};

const ROUND_TRIP: Duration = Duration::from_millis(2);

/// A store that shares its pool with the application. The pool starts with one connection, as after `Pool::connect`.
#[derive(Debug)]
struct Pooled {
    database: Overriding,
    idle: Arc<AtomicUsize>,
    login: Duration,
}

/// Returns to its pool when it is dropped.
struct Connection(Arc<AtomicUsize>);

/// An application whose transactions take their connections from the pool of its store.
struct PooledApplication(Hooked<Pooled>);

impl Pooled {
    /// Takes an idle connection or opens one, and waits for a round trip on it.
    async fn connect(&self) -> Connection {
        if self.idle.fetch_update(SeqCst, SeqCst, |idle| idle.checked_sub(1)).is_err() {
            sleep(self.login).await;
        }
        let connection = Connection(Arc::clone(&self.idle));
        sleep(ROUND_TRIP).await;
        connection
    }

    async fn send<T>(&self, call: impl Future<Output = T>) -> T {
        let _connection = self.connect().await;
        call.await
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.fetch_add(1, SeqCst);
    }
}

#[async_trait]
impl Hooks for Pooled {
    fn inner(&self) -> &dyn Store {
        self.database.store()
    }

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.send(self.inner().claim(id, claim)).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.send(self.inner().renew(id, token, lease, steps)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Written {
        self.send(self.inner().release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.send(self.inner().lookup(id)).await
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Receipts {
        self.send(self.inner().receipts(id, token)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Written {
        self.send(self.inner().replace_token(id, claim)).await
    }
}

impl PooledApplication {
    fn new(flaw: Option<&'static str>, login: Duration) -> Self {
        Self(Hooked(Pooled { database: Overriding::new(flaw), idle: Arc::new(AtomicUsize::new(1)), login }))
    }
}

#[async_trait]
impl Application for PooledApplication {
    fn store(&self) -> &dyn Store {
        &self.0
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        let connection = self.0.connect().await;
        Box::new(HoldingTransaction::new(self.0.database.begin().await, connection))
    }
}

fn logins() -> [Duration; 4] {
    [140, 200, 280, 2000].map(Duration::from_millis)
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_every_case() {
    for login in logins() {
        for (_, case, _) in FLAWS {
            case(&PooledApplication::new(None, login)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_is_noticed() {
    let mut unnoticed = Vec::new();
    for login in logins() {
        for (name, case, flaws) in FLAWS {
            for flaw in *flaws {
                if passes(async move { case(&PooledApplication::new(Some(flaw), login)).await }).await {
                    unnoticed.push((login, name, flaw));
                }
            }
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:#?}");
}
