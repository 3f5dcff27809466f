//! Measures a store's throughput without HTTP, when it is empty and when it holds many records.

use std::{
    process,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::Response;
use futures_util::future::try_join_all;
use tower_idempotency::{
    Fingerprint, IdempotencyKey, Scope, Store, StoredResponse,
    store::{Claim, Lease, RecordId, Token},
};
use uuid::Uuid;

use crate::{
    Options, Outcome,
    charge::charge,
    database::Database,
    measured::{Measured, print},
    store,
};

pub const DAY: Duration = Duration::from_secs(86_400);

pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let mut cases =
        ["records in a store that was empty", "records in a store with --rows more"].map(|it| (it, Vec::new()));
    for _ in 0..options.rounds {
        let store = store::open(&database.fresh(), options.pool.unwrap_or(16), None).await?.store;
        let measured = || {
            let written = write(&store, options.connections, usize::MAX, options.time(), DAY);
            Measured::of(process::id(), written)
        };
        cases[0].1.push(measured().await?);
        write(&store, 64, options.rows, Duration::MAX, DAY).await?;
        cases[1].1.push(measured().await?);
    }
    print(&cases);
    Ok(())
}

/// Claims and completes new records, `tasks` at a time, until there are `rows` or the time is over. Returns the
/// latencies in microseconds.
pub async fn write(
    store: &Arc<dyn Store>,
    tasks: usize,
    rows: usize,
    time: Duration,
    retention: Duration,
) -> Outcome<Vec<f64>> {
    let start = Instant::now();
    let response = &StoredResponse::of(&Response::new(charge("").into()));
    let writing = (0..tasks).map(async |_| {
        let mut latencies = Vec::new();
        while latencies.len() < rows / tasks && start.elapsed() < time {
            let id = RecordId::new(Scope::new(""), IdempotencyKey::new(&Uuid::new_v4().to_string())?);
            let lease = Lease { term: Duration::from_secs(30), unsettled: DAY };
            let claim = Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), lease);
            let begin = Instant::now();
            let _ = store.claim(&id, &claim).await?;
            let _ = store.complete(&id, claim.token, response, retention).await?;
            latencies.push(begin.elapsed().as_secs_f64() * 1e6);
        }
        Outcome::Ok(latencies)
    });
    Ok(try_join_all(writing).await?.concat())
}
