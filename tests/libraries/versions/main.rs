//! Exercises the code that depends on Tokio's version: renewing a lease, and waking a waiting retry.
//! `scripts/check-versions` builds this program.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MemoryStore, Once, Store,
    store::{RecordId, State},
};

const PATIENCE: Duration = Duration::from_secs(60);

fn main() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::from(IdempotencyLayer::new(store.clone()).lease(Duration::from_secs(2)).wait(2 * PATIENCE));
    for (scope, mut runtime) in
        [("one thread", Builder::new_current_thread()), ("workers", Builder::new_multi_thread())]
    {
        runtime.enable_time().build().unwrap().block_on(async {
            let mut calls = JoinSet::new();
            for call in 0..32 {
                let (key, store) = (once.key(scope, (call % 8).to_string()), store.clone());
                let work = async move |attempt| {
                    until_renewed(&store, attempt).await;
                    Ok::<u32, Infallible>(call)
                };
                calls.spawn(async move { key.run(work).await.unwrap().into_result() });
            }
            let mut results = timeout(PATIENCE, calls.join_all()).await.expect("leases are renewed, and retries woken");
            results.sort_unstable();
            results.dedup();
            assert_eq!(results.len(), 8, "each key runs once");
        });
    }
}

async fn until_renewed(store: &MemoryStore, attempt: Attempt) {
    let (id, mut before) = (RecordId::new(attempt.scope().clone(), attempt.key().clone()), Duration::MAX);
    loop {
        before = match store.lookup(&id).await.unwrap().unwrap().state {
            State::InFlight { lease_left } if lease_left > before => return,
            State::InFlight { lease_left } => lease_left,
            _ => Duration::ZERO,
        };
        sleep(Duration::from_millis(20)).await;
    }
}
