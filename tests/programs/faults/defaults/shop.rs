//! An instance of a shop whose layer has its default times. It runs in a process of its own.

use std::{env, time::Duration};

use axum::{Router, http::StatusCode, routing::post};
use serde::{Deserialize, Serialize};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tower_idempotency::{Attempt, IdempotencyLayer, OnAbandoned, PostgresStore, RedisStore, SqliteStore, Store};

use crate::faults::{
    fleet::ARGUMENTS,
    gateway::{Action, Caller},
};

pub(super) const TEST: &str = "faults::defaults::shop::child_process_serves";

/// The variable with the [`Setup`].
pub(super) const SETUP: &str = "TEST_SETUP";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Setup {
    OneLiner,
    /// The charge is a step, and sends that step's key to the gateway.
    Resumable,
    /// The control: the one-liner with `OnAbandoned::Rerun`.
    Rerun,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a part of other tests"]
async fn child_process_serves() {
    let arguments = env::var(ARGUMENTS).unwrap();
    let url = arguments.lines().nth(1).unwrap();
    match url.split_once(':').unwrap() {
        ("postgres", _) => {
            let store = PostgresStore::connect(url).await.unwrap();
            store.migrate_receipts().await.unwrap();
            serve(store).await;
        }
        ("sqlite", file) => {
            let store = SqliteStore::open(file).await.unwrap();
            store.migrate_receipts().await.unwrap();
            serve(store).await;
        }
        _ => serve(RedisStore::connect(url).await.unwrap()).await,
    }
}

async fn serve(store: impl Store) {
    let setup: Setup = serde_json::from_str(&env::var(SETUP).unwrap()).unwrap();
    let layer = match (setup, IdempotencyLayer::new(store)) {
        (Setup::OneLiner, layer) => layer,
        (Setup::Resumable, layer) => layer.resumable().scope(|_| Some("shop".into())),
        (Setup::Rerun, layer) => layer.on_abandoned(OnAbandoned::Rerun),
    };
    let gateway: &'static Caller = Box::leak(Box::new(Caller::of_this_instance()));
    let pay = async move |attempt: Attempt, order: String| {
        sleep(Duration::from_millis(150)).await;
        let charge = |key| gateway.call(&attempt, order.parse().unwrap(), Action::Charge(key));
        let is_charged = match setup {
            Setup::Resumable => attempt.step("charge", charge).await.is_ok(),
            Setup::OneLiner | Setup::Rerun => charge(fastrand::u64(..).to_string()).await.is_ok(),
        };
        if is_charged { StatusCode::CREATED } else { StatusCode::BAD_GATEWAY }
    };
    let app = Router::new().route("/", post(pay)).layer(layer.clone());
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening on http://{}", listener.local_addr().unwrap());
    axum::serve(listener, app).with_graceful_shutdown(async move { _ = terminate.recv().await }).await.unwrap();
}
