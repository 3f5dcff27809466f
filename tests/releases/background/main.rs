//! Runs a service on a real store for five simulated minutes, and prints what that has cost its process.
//!
//! `background URL RECORDS BLOCKED fill` fills a store. `background URL RECORDS BLOCKED MODE REQUESTS` sends this many
//! requests in each minute, or only a first one if the number is 0. `../costs.rs` compares the output of two builds, so
//! this program has to compile against the previous release too.
//!
//! `background URL prepare CASE` leaves the records of a bad day, and `background URL burst CASE` sends its clients.

mod bad_day;
mod service;
mod store;

use std::{alloc::System, env, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use serde_json::json;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::{
    runtime::Handle,
    task::yield_now,
    time::{advance, pause, resume, sleep},
};
use tower::BoxError;
use tower_idempotency::{
    Fingerprint, IdempotencyKey, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, RecordId, Store, Token},
};

use crate::{service::Service, store::Counted};

#[global_allocator]
static HEAP: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const MINUTES: usize = 5;
const HOUR: Duration = Duration::from_secs(60 * 60);
const LONGEST_PING: Duration = Duration::from_millis(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(env::args().skip(1));
    if let [url, command, case] = &arguments[..] {
        return bad_day::run(url, command, case).await;
    }
    let [url, records, blocked, mode, requests @ ..] = &arguments[..] else { return Err("too few arguments".into()) };
    let store = Counted::open(url, mode == "fill").await?;
    if mode == "fill" || url == "memory" {
        fill(&store, records.parse()?, blocked.parse()?).await;
    }
    if let [requests] = requests {
        measure(&store, mode, requests.parse()?).await;
    }
    Ok(())
}

/// Adds the responses of two hours of steady traffic, and the keys that panics have blocked.
async fn fill(store: &Arc<Counted>, records: u32, blocked: u32) {
    let response = StoredResponse::of(&http::Response::new(vec![b'x'; 200].into()));
    let complete = async |number: u32| {
        let id = RecordId::new("earlier".into(), IdempotencyKey::new(&number.to_string()).unwrap());
        let retention = 22 * HOUR + 2 * HOUR * number / records;
        let lease = Lease { term: HOUR, unsettled: retention };
        let claim = Claim::new(Token::random(), Fingerprint::from_bytes([1; 32]), lease);
        assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { .. }));
        assert_eq!(store.complete(&id, claim.token, &response, retention).await.unwrap(), Fenced::Applied);
    };
    stream::iter(0..records).for_each_concurrent(256, complete).await;
    service::block(store, blocked).await;
}

async fn measure(store: &Arc<Counted>, mode: &str, requests: usize) {
    let (calls, heap) = (store.calls(), HEAP.stats());
    let service = Service::new(store, mode);
    let mut tasks = 0;
    for minute in 0..MINUTES {
        // Purges and listings wait for the end of the requests, as on a busy server.
        let busy = store.busy.write().await;
        for number in 0..requests.max(usize::from(minute == 0)) {
            service.send(format!("{minute}-{number}")).await;
        }
        tasks += lasting_tasks().await;
        drop(busy);
        // A little less than a minute, so that no interval ends just when this program does.
        for _ in 0..58 {
            store.until_idle().await;
            pause();
            advance(Duration::from_secs(1)).await;
            resume();
        }
    }
    store.until_idle().await;
    let now = HEAP.stats();
    let counts = json!({
        "store calls": store.calls() - calls,
        "live tasks": tasks,
        "allocated bytes": now.bytes_allocated - heap.bytes_allocated,
        "held bytes": now.bytes_allocated - now.bytes_deallocated,
    });
    println!("{counts}");
}

/// Returns the number of live tasks, once it has stopped falling.
///
/// sqlx returns a connection to its pool in a task, which waits for a ping. A simulated minute can be shorter than that
/// wait, so the task would count in every later minute. The stores' pools are private, so its end cannot be awaited.
async fn lasting_tasks() -> usize {
    let mut lowest = usize::MAX;
    loop {
        let_tasks_run().await;
        let alive = Handle::current().metrics().num_alive_tasks();
        if alive >= lowest {
            return alive;
        }
        lowest = alive;
        sleep(LONGEST_PING).await;
    }
}

/// Lets each task that is ready run until it waits.
async fn let_tasks_run() {
    for _ in 0..4 {
        yield_now().await;
    }
}
