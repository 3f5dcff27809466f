//! A retry that does not reach the steps of an inner resumable layer still leaves that work to a later attempt.

use axum::{middleware::map_response, response::Response};
use tower_idempotency::testing::{Fault, Faulty, Operation};

use crate::engine::harness::*;

fn plain(store: &Arc<Faulty<MemoryStore>>) -> IdempotencyLayer<Arc<Faulty<MemoryStore>>> {
    IdempotencyLayer::new(Arc::clone(store)).scope(|_| Some("tenant".into()))
}

/// Refunds one line in its first attempt, and always fails.
async fn refund(attempt: Attempt) -> Reply {
    if !attempt.is_rerun() {
        attempt.item("line 1", async |_| Ok(())).await?;
    }
    FAILED
}

#[tokio::test(start_paused = true)]
async fn the_record_outlasts_the_outer_retention_although_the_retry_wrote_nothing_after_its_claim() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = plain(&store);
    let route = post_boxed(refund).route_layer(layer.clone().resumable().without_search());
    let app = Router::new().route("/", route).route_layer(layer.clone());
    assert_eq!(request(&app, "/", Some("k")).await, 500);

    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    assert_eq!(request(&app, "/", Some("k")).await, 500);
    advance(30 * 24 * 60 * MINUTE).await;
    assert_eq!(fate(&layer).await, "interrupted");
}

#[tokio::test(start_paused = true)]
async fn middleware_that_turns_the_failure_of_a_retry_into_a_success_stores_nothing_over_an_earlier_item() {
    let layer = plain(&Arc::new(Faulty::new(MemoryStore::new())));
    let route = post_boxed(refund).route_layer(layer.clone().resumable());
    let app = Router::new().route("/", route).route_layer(map_response(async |_: Response| StatusCode::OK));
    let app = app.route_layer(layer.clone());
    for _ in 0..2 {
        assert_eq!((request(&app, "/", Some("k")).await, fate(&layer).await), (200, "interrupted"));
    }
}
