//! The gauges for partially completed records.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use support::prelude::{Request, Router, ServiceExt, StatusCode, post};
use tokio::time::{advance, sleep};
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Outcome, StepError};

use super::Exporter;

/// The gauges show the highest values of all searches in the process, and no other test reaches these.
const RECORDS: u64 = 777;
const AGE: Duration = Duration::from_secs(400 * 24 * 60 * 60);

/// For the same reason, these two cannot run side by side.
#[test]
fn the_gauges_show_the_number_of_half_done_records_the_stuck_ones_and_the_age_of_the_oldest() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime().block_on(number_and_age());
    runtime().block_on(stuck_ones());
}

async fn stuck_ones() {
    const MINUTE: Duration = Duration::from_secs(60);
    static FAILED_RUNS: AtomicUsize = AtomicUsize::new(0);
    let exporter = Exporter::start();
    let fulfil = async |attempt: Attempt, ()| {
        let is_lost = attempt.key().as_str().starts_with("lost");
        attempt.step("charge", async |_| if is_lost { Err(StatusCode::BAD_GATEWAY) } else { Ok(()) }).await?;
        FAILED_RUNS.fetch_add(1, SeqCst);
        Ok::<_, StepError<StatusCode>>(StatusCode::INTERNAL_SERVER_ERROR)
    };
    let handler =
        async move |attempt: Attempt| fulfil(attempt.clone(), attempt.decide("order", async || Ok(())).await?).await;
    let layer = || IdempotencyLayer::new(MemoryStore::new()).resumable().scope(|_| Some("shop".into()));
    for layer in [layer().on_abandoned(OnAbandoned::Refuse), layer().repeat_steps_for(MINUTE)] {
        let app = Router::new().route("/", post(handler)).route_layer(layer.recover_from("order", fulfil));
        for key in (0..500).map(|key| format!("lost-{key}")).chain((0..200).map(|key| key.to_string())) {
            let request = Request::post("/").header("idempotency-key", key).body(String::new()).unwrap();
            app.clone().oneshot(request).await.unwrap();
        }
        FAILED_RUNS.store(0, SeqCst);
        // The recoveries of the others fail three times, and a later one may still succeed. Each jump skips a backoff.
        for (backoff, failures) in [(1, 0), (5, 1), (10, 2), (20, 3)] {
            advance(backoff * MINUTE).await;
            sleep(MINUTE + MINUTE / 2).await;
            let gauges = ["", "stuck_"].map(|kind| exporter.value(&format!("idempotency_half_done_{kind}records")));
            assert_eq!(gauges, [700, 500], "after {failures} failed recoveries");
            assert_eq!(FAILED_RUNS.load(SeqCst), 200 * failures);
        }
    }

    let interrupted = async || (StatusCode::BAD_GATEWAY, Outcome::Interrupted);
    let app = Router::new().route("/", post(interrupted)).route_layer(layer().on_abandoned(OnAbandoned::Refuse));
    for key in 0..555 {
        let request = Request::post("/").header("idempotency-key", key).body(String::new()).unwrap();
        app.clone().oneshot(request).await.unwrap();
    }
    advance(5 * MINUTE).await;
    sleep(2 * MINUTE).await;
    assert_eq!(exporter.value("idempotency_half_done_stuck_records"), 555, "blocked keys without steps");
}

async fn number_and_age() {
    let exporter = Exporter::start();
    let handler = async |attempt: Attempt| {
        if attempt.key().as_str() != "without-steps" {
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        }
        (StatusCode::OK, if attempt.is_rerun() { Outcome::Done } else { Outcome::Interrupted })
    };
    let store = std::sync::Arc::new(MemoryStore::new());
    let layer = || IdempotencyLayer::new(store.clone()).scope(|_| Some("shop".into())).retention(2 * AGE);
    let app = Router::new().route("/", post(handler)).route_layer(layer().on_abandoned(OnAbandoned::Rerun));
    let send = async |key: &str| {
        let request = Request::post("/").header("idempotency-key", key).body(String::new()).unwrap();
        app.clone().oneshot(request).await.unwrap();
    };
    let gauges = async || {
        sleep(Duration::from_secs(120)).await;
        let text = exporter.render();
        let oldest = text.lines().find_map(|line| line.strip_prefix("idempotency_half_done_oldest_seconds "));
        (exporter.value("idempotency_half_done_records"), Duration::from_secs_f64(oldest.unwrap().parse().unwrap()))
    };

    send("oldest").await;
    advance(AGE).await;
    send("without-steps").await;
    for key in 1..RECORDS {
        send(&key.to_string()).await;
    }
    let _searching = tower::Layer::layer(&layer().recommended(), ());
    let (records, oldest) = gauges().await;
    assert_eq!(records, RECORDS);
    // The others may still be retried.
    assert!((1..RECORDS).contains(&exporter.value("idempotency_half_done_stuck_records")));
    assert!((AGE..AGE + Duration::from_secs(121)).contains(&oldest), "{oldest:?}");

    send("oldest").await;
    let (records, oldest) = gauges().await;
    assert_eq!(records, RECORDS - 1);
    assert!(oldest < AGE, "{oldest:?}");
    sleep(Duration::from_secs(180)).await;
    assert_eq!(exporter.value("idempotency_half_done_stuck_records"), RECORDS - 1);
}
