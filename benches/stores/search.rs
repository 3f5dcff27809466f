//! Measures first requests on a store with many records, with and without a running recovery scan.

use std::{
    process,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Router, body::Body, http::Request, routing::post};
use futures_util::future::try_join_all;
use tower::ServiceExt;
use tower_idempotency::{
    IdempotencyLayer, Once,
    store::{Filter, Stats},
};
use uuid::Uuid;

use crate::{
    Options, Outcome,
    charge::{charge, created},
    database::Database,
    measured::{Measured, print},
    records::{DAY, write},
    store,
};

/// The time in which the connections open and the search gets under way.
const WARM_UP: Duration = Duration::from_millis(1100);

pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let store = store::open(&database.fresh(), options.pool.unwrap_or(16), None).await?.store;
    write(&store, 256, options.rows, Duration::MAX, DAY).await?;
    let start = Instant::now();
    let stats = Stats::of(store.as_inspect().ok_or("the store lists no records")?, &Filter::new()).await?;
    println!("Listing {} records without pausing took {:.1?}.", stats.completed, start.elapsed());

    let app = Router::new().route("/", post(async |body: String| created(charge(&body))));
    let app = app.layer(IdempotencyLayer::new(Arc::clone(&store)));
    let mut cases = ["first requests", "first requests during a recovery scan"].map(|name| (name, Vec::new()));
    for round in 0..options.rounds {
        // The store grows, so the two take turns at being first.
        for case in [round % 2, 1 - round % 2] {
            let search = (case == 1).then(|| Once::new(Arc::clone(&store)).recover("bench", async |_| Ok(())));
            if let Some(search) = &search {
                // The first call starts the search.
                let _ = search.status::<()>(&search.key("bench", "none").id()?).await?;
            }
            send(&app, options.connections, WARM_UP).await?;
            cases[case].1.push(Measured::of(process::id(), send(&app, options.connections, options.time())).await?);
        }
    }
    print(&cases);
    let mut ratios: Vec<_> =
        cases[1].1.iter().zip(&cases[0].1).map(|(with, without)| with.rate / without.rate).collect();
    ratios.sort_by(f64::total_cmp);
    println!("Throughput ratio in each round: {ratios:.2?}");
    Ok(())
}

/// Sends requests with new keys, without sockets. Returns the latencies in microseconds.
async fn send(app: &Router, clients: usize, time: Duration) -> Outcome<Vec<f64>> {
    let start = Instant::now();
    let sending = (0..clients).map(async |_| {
        let mut latencies = Vec::new();
        while start.elapsed() < time {
            let request =
                Request::post("/").header("idempotency-key", Uuid::new_v4().to_string()).body(Body::empty())?;
            let sent = Instant::now();
            let status = app.clone().oneshot(request).await?.status();
            if !status.is_success() {
                return Err(format!("a request got {status}").into());
            }
            latencies.push(sent.elapsed().as_secs_f64() * 1e6);
        }
        Outcome::Ok(latencies)
    });
    Ok(try_join_all(sending).await?.concat())
}
