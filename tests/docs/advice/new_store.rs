//! Moving to another store, as `docs/migrating.md` advises.

use std::sync::Arc;

use axum::{Router, body::Body, http::Request, routing::post};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore};

#[tokio::test]
async fn a_new_store_around_the_old_one_learns_its_responses() {
    let (old_store, new_store) = (Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new()));
    let charges = || Router::new().route("/charges", post(async |_: Attempt| "charged"));
    let old = || IdempotencyLayer::new(old_store.clone());
    let new = || IdempotencyLayer::new(new_store.clone());

    // 1. What you run today.
    let before = charges().route_layer(old());
    // 2. For one retention: the old store still decides, and the new one learns.
    let between = charges().route_layer(old()).route_layer(new());
    // 3. From then on.
    let after = charges().route_layer(new());

    let mut replayed = Vec::new();
    for app in [before, between, after] {
        let request = Request::post("/charges").header("Idempotency-Key", "order-7001").body(Body::empty()).unwrap();
        let response = app.oneshot(request).await.unwrap();
        replayed.push(response.headers().contains_key("idempotent-replayed"));
    }
    // In step 2 the old store replays the response. For the new store it is the first response, so it is not marked.
    assert_eq!(replayed, [false, false, true]);
    assert_eq!((old_store.len(), new_store.len()), (1, 1));
}
