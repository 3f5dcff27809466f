//! The gauges of half-done records.

use std::time::Duration;

use tokio::time::sleep;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Outcome};

use super::Exporter;
use crate::support::prelude::{Request, Router, ServiceExt, StatusCode, post};

/// The gauges show the highest values of all searches in the process, and no other test reaches these.
const RECORDS: u64 = 777;
const AGE: Duration = Duration::from_secs(400 * 24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn the_gauges_show_the_number_of_half_done_records_and_the_age_of_the_oldest() {
    let exporter = Exporter::start();
    let handler = async |attempt: Attempt| {
        if attempt.key().as_str() != "without-steps" {
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        }
        (StatusCode::OK, if attempt.is_rerun() { Outcome::Done } else { Outcome::Interrupted })
    };
    let store = std::sync::Arc::new(MemoryStore::new());
    let layer = || IdempotencyLayer::new(store.clone()).scope(|_| Some("shop".into())).retention(2 * AGE);
    let app = Router::new().route("/", post(handler)).route_layer(layer());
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
    tokio::time::advance(AGE).await;
    send("without-steps").await;
    for key in 1..RECORDS {
        send(&key.to_string()).await;
    }
    let _searching = tower::Layer::layer(&layer().recommended(), ());
    let (records, oldest) = gauges().await;
    assert_eq!(records, RECORDS);
    assert!((AGE..AGE + Duration::from_secs(121)).contains(&oldest), "{oldest:?}");

    send("oldest").await;
    let (records, oldest) = gauges().await;
    assert_eq!(records, RECORDS - 1);
    assert!(oldest < AGE, "{oldest:?}");
}
