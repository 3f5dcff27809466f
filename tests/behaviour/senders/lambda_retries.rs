//! The recipe for AWS Lambda, after an invocation has timed out.

use axum::routing::post;
use tokio::time::{Instant, sleep, timeout};
use tower_idempotency::{
    MemoryStore, OnAbandoned,
    testing::{Fault, Faulty, Operation},
};

use super::{lambda::lambda_layer, *};

const TIMEOUT: Duration = Duration::from_secs(6);
const LEASE: Duration = Duration::from_secs(180);

/// Returns the status, or `None` if the invocation was stopped. Attempt 1 hangs, and later attempts take `work`.
async fn invoke(memory: &Arc<MemoryStore>, runs: &Runs, work: Duration) -> Option<StatusCode> {
    let store = Arc::new(Faulty::new(Arc::clone(memory)));
    let runs = runs.clone();
    let handler = async move |attempt: Attempt| {
        runs.count();
        sleep(if attempt.is_rerun() { work } else { 2 * TIMEOUT }).await;
    };
    let routes = Router::new().route("/", post(handler));
    let app = routes.route_layer(lambda_layer(Arc::clone(&store), TIMEOUT, |layer| {
        layer.recommended().on_abandoned(OnAbandoned::Rerun).scope(caller)
    }));
    let request = Request::post("/").header(KEY.0, KEY.1).body(String::new()).unwrap();
    let response = timeout(TIMEOUT, app.oneshot(request)).await;
    // A stopped invocation never reaches the store again.
    for operation in [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release] {
        store.fail_all(operation, Fault::HangBefore);
    }
    Some(response.ok()?.unwrap().status())
}

#[tokio::test(start_paused = true)]
async fn the_retry_that_takes_over_has_time_to_finish() {
    for work in [TIMEOUT / 2, TIMEOUT * 17 / 20] {
        for pause in (0..20).map(|tenths| Duration::from_millis(100 * tenths)) {
            let memory = Arc::default();
            let runs = Runs::default();
            let mut statuses = Vec::new();
            let deadline = Instant::now() + LEASE + 2 * TIMEOUT;
            while Instant::now() < deadline && statuses.last() != Some(&Some(StatusCode::OK)) {
                statuses.push(invoke(&memory, &runs, work).await);
                sleep(pause).await;
            }
            assert_eq!(runs.total(), 2, "{work:?} of work, retried after {pause:?}: {statuses:?}");
            assert_eq!(statuses.last(), Some(&Some(StatusCode::OK)));
        }
    }
}
