//! What retries get after Lambda has stopped an invocation at the function's timeout.

use std::future::pending;

use axum::{body::to_bytes, routing::post};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep, timeout},
};
use tower_idempotency::{MemoryStore, OnAbandoned};

use super::{lambda::lambda_layer, *};

const TIMEOUT: Duration = Duration::from_secs(6);

type Layer = IdempotencyLayer<Arc<MemoryStore>>;

/// Stops the first invocation, and retries each second until the response is final. Returns each new kind of response
/// with its seconds since the stop, and the number of runs.
async fn retries(options: fn(Layer) -> Layer) -> (Vec<(u64, &'static str)>, usize) {
    let store = Arc::new(MemoryStore::new());
    let runs = Runs::default();
    let instance = || {
        let runs = runs.clone();
        let handler = async move || {
            if runs.count() == 1 {
                pending().await
            }
        };
        let layer = lambda_layer(Arc::clone(&store), TIMEOUT, |layer| options(layer).scope(caller));
        Router::new().route("/", post(handler)).route_layer(layer)
    };
    let request = || Request::post("/").header(KEY.0, KEY.1).body(String::new()).unwrap();
    // Leaking the runtime stops the invocation without running any of its destructors.
    let first = instance().oneshot(request());
    let invoke = move || {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.spawn(first);
        runtime.block_on(async { timeout(Duration::from_millis(1), pending::<()>()).await.unwrap_err() });
        std::mem::forget(runtime);
    };
    std::thread::spawn(invoke).join().unwrap();

    let stopped = Instant::now();
    let mut seen: Vec<(u64, _)> = Vec::new();
    loop {
        let (head, body) = instance().oneshot(request()).await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        let is_unknown = String::from_utf8_lossy(&body).contains("outcome-unknown");
        let is_retryable = head.headers.contains_key("retry-after");
        let kind = match (head.status.as_u16(), is_unknown, is_retryable) {
            (200, ..) => "a second run",
            (409, false, true) => "in flight",
            (409, true, true) => "unknown so far",
            (409, true, false) => "unknown",
            other => panic!("{other:?}"),
        };
        if seen.last().is_none_or(|(_, last)| *last != kind) {
            // To the nearest ten seconds, because the retries are not continuous.
            seen.push(((stopped.elapsed().as_secs() + 5) / 10 * 10, kind));
        }
        if !is_retryable {
            return (seen, runs.total());
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_request_whose_lambda_function_times_out_ends_as_unknown_and_does_not_run_again() {
    for options in [|layer| layer, Layer::recommended] {
        assert_eq!(retries(options).await, (vec![(0, "in flight"), (30, "unknown so far"), (150, "unknown")], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_lambda_function_times_out_a_retry_resumes_or_reruns_it_only_if_the_layer_says_so() {
    assert_eq!(retries(Layer::resumable).await, (vec![(0, "in flight"), (20, "a second run")], 2));
    let reruns = |layer: Layer| layer.on_abandoned(OnAbandoned::Rerun);
    assert_eq!(retries(reruns).await, (vec![(0, "in flight"), (180, "a second run")], 2));
}
