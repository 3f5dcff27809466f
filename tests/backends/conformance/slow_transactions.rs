//! The latency of an application's transactions changes no verdict of the conformance kit, even if its store is fast.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time::sleep;
use tower_idempotency::{
    Store,
    store::{ReceiptStatement, StoreError},
    testing::{Application, ApplicationTransaction},
};

use super::{bank::Overriding, receipts_kit::FLAWS, slow_stores::passes};

/// How long each call takes to reach the database.
#[derive(Debug, Clone, Copy, Default)]
struct Latency {
    begin: Duration,
    execute: Duration,
    commit: Duration,
}

struct Slow<T>(T, Latency);

#[async_trait]
impl Application for Slow<Overriding> {
    fn store(&self) -> &dyn Store {
        self.0.store()
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        sleep(self.1.begin).await;
        Box::new(Slow(self.0.begin().await, self.1))
    }
}

#[async_trait]
impl ApplicationTransaction for Slow<Box<dyn ApplicationTransaction>> {
    async fn execute(&mut self, statement: ReceiptStatement) -> Result<(), StoreError> {
        sleep(self.1.execute).await;
        self.0.execute(statement).await
    }

    async fn commit(self: Box<Self>) -> Result<(), StoreError> {
        sleep(self.1.commit).await;
        self.0.commit().await
    }
}

fn latencies() -> impl Iterator<Item = Latency> {
    [50, 400, 5000].map(Duration::from_millis).into_iter().flat_map(|delay| {
        [
            Latency { begin: delay, ..Latency::default() },
            Latency { execute: delay, ..Latency::default() },
            Latency { commit: delay, ..Latency::default() },
            Latency { begin: delay, execute: delay, commit: delay },
        ]
    })
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_every_case() {
    for latency in latencies() {
        for (_, case, _) in FLAWS {
            case(&Slow(Overriding::new(None), latency)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_is_noticed() {
    let mut unnoticed = Vec::new();
    for latency in latencies() {
        for (name, case, flaws) in FLAWS {
            for flaw in *flaws {
                if passes(async move { case(&Slow(Overriding::new(Some(flaw)), latency)).await }).await {
                    unnoticed.push((latency, name, flaw));
                }
            }
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
}
