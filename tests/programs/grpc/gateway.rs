//! A payment gateway in the test's process. The server also reports its progress there, so a test can hold it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Router,
    extract::{Path, State},
    routing::post,
};
use support::sockets::{Server, eventually, serve};
use tokio::sync::watch;

/// Inside the step, between the step and the commit, and after the commit. An order is held at the stage with which its
/// name ends.
pub(super) const STAGES: [&str; 3] = ["charging", "charged", "booked"];

/// A gateway that deduplicates by key, and holds each order at a chosen stage until the test releases it.
pub(super) struct HoldingGateway {
    ledger: Arc<watch::Sender<Ledger>>,
    server: Server,
}

#[derive(Default)]
struct Ledger {
    /// The idempotency keys of each order. Each distinct key is a charge.
    keys: BTreeMap<String, BTreeSet<String>>,
    /// The stages that each order has reached.
    stages: BTreeMap<String, BTreeSet<String>>,
    is_released: bool,
}

impl HoldingGateway {
    pub(super) async fn start() -> Self {
        let ledger = Arc::new(watch::Sender::default());
        let server = serve(Router::new().route("/{stage}/{order}", post(report)).with_state(ledger.clone())).await;
        Self { ledger, server }
    }

    pub(super) fn url(&self) -> String {
        self.server.uri("")
    }

    /// Waits until each of these orders is held.
    pub(super) async fn holds(&self, orders: &[String]) {
        for order in orders {
            self.has_seen(order, order.rsplit('-').next().unwrap()).await;
        }
    }

    pub(super) async fn has_seen(&self, order: &str, stage: &str) {
        eventually(|| self.ledger.borrow().stages.get(order).is_some_and(|stages| stages.contains(stage))).await;
    }

    /// Lets all orders continue, and holds no further ones.
    pub(super) fn release(&self) {
        self.ledger.send_modify(|ledger| ledger.is_released = true);
    }

    pub(super) fn charges(&self, order: &str) -> usize {
        self.ledger.borrow().keys.get(order).map_or(0, BTreeSet::len)
    }
}

async fn report(ledger: State<Arc<watch::Sender<Ledger>>>, Path((stage, order)): Path<(String, String)>, key: String) {
    ledger.send_modify(|ledger| {
        if stage == "charging" {
            ledger.keys.entry(order.clone()).or_default().insert(key);
        }
        ledger.stages.entry(order.clone()).or_default().insert(stage.clone());
    });
    if order.ends_with(&stage) {
        ledger.subscribe().wait_for(|ledger| ledger.is_released).await.unwrap();
    }
}
