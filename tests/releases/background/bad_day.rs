//! A burst of clients after a crash, with expired keys, or as duplicates of one key.

use std::{
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{Router, routing::post};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::sleep;
use tower::{BoxError, ServiceExt};
use tower_idempotency::{Attempt, IdempotencyLayer};

use crate::{HOUR, service::request, store::Counted};

const CLIENTS: usize = 300;

/// The shortest retention that the layer accepts.
const SHORT_RETENTION: Duration = Duration::from_secs(1);

static CHARGES: AtomicUsize = AtomicUsize::new(0);

pub(crate) async fn run(url: &str, command: &str, case: &str) -> Result<(), BoxError> {
    let store = Counted::open(url, command == "prepare").await?;
    match (command, case) {
        ("prepare", "crash") => interrupt(&store).await,
        ("prepare", "expired") => expire(&store).await,
        ("prepare", "duplicates") => {}
        ("burst", "crash") => serve(&store, layer(&store).resumable(), distinct_keys(), 0).await,
        ("burst", "expired") => serve(&store, layer(&store).resumable(), distinct_keys(), CLIENTS).await,
        ("burst", "duplicates") => serve(&store, layer(&store).resumable(), vec!["one".to_owned(); CLIENTS], 1).await,
        _ => return Err(format!("there is no command {command:?} for {case:?}").into()),
    }
    Ok(())
}

/// Returns a layer without background tasks, and with times that a slow machine does not reach.
fn layer(store: &Arc<Counted>) -> IdempotencyLayer<Arc<Counted>> {
    let layer = IdempotencyLayer::new(Arc::clone(store)).scope(|_| Some("traffic".into()));
    layer.without_purge().without_search().lease(HOUR).store_timeout(HOUR).wait(HOUR)
}

fn distinct_keys() -> Vec<String> {
    Vec::from_iter((0..CLIENTS).map(|number| number.to_string()))
}

async fn charge(attempt: Attempt) {
    let charge = async |_| Ok::<_, ()>(CHARGES.fetch_add(1, Relaxed));
    attempt.step("charge", charge).await.unwrap();
}

/// Lets each handler panic after its charge, which leaves a record as a crash does once the lease has ended.
async fn interrupt(store: &Arc<Counted>) {
    let handler = async |attempt: Attempt| -> () {
        charge(attempt).await;
        resume_unwind(Box::new(()))
    };
    let layer = layer(store).resumable();
    let app = Router::new().route("/", post(handler)).route_layer(layer.clone());
    let panics = join_all(distinct_keys().iter().map(|key| tokio::spawn(app.clone().oneshot(request(key))))).await;
    assert!(panics.iter().all(Result::is_err));
    assert_eq!(layer.drain(HOUR).await, 0);
}

async fn expire(store: &Arc<Counted>) {
    serve(store, layer(store).resumable().retention(SHORT_RETENTION), distinct_keys(), CLIENTS).await;
    sleep(SHORT_RETENTION + Duration::from_millis(100)).await;
}

/// Sends all keys at once, checks the responses and the number of charges, and prints the store calls.
async fn serve(store: &Counted, layer: IdempotencyLayer<Arc<Counted>>, keys: Vec<String>, charges: usize) {
    let app = Router::new().route("/", post(charge)).route_layer(layer);
    for response in join_all(keys.iter().map(|key| tokio::spawn(app.clone().oneshot(request(key))))).await {
        assert_eq!(response.unwrap().unwrap().status(), 200);
    }
    assert_eq!(CHARGES.load(Relaxed), charges);
    println!("{}", json!({ "store calls": store.calls() }));
}
