//! Adding a first scope, as `docs/upgrading.md` advises.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use axum::{
    Extension, Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Outcome};

use super::new_store::during_migration;

#[tokio::test]
async fn a_first_scope_forgets_neither_a_response_nor_a_finished_step() {
    let (store, charges) = (Arc::new(MemoryStore::new()), Arc::new(AtomicU32::new(0)));
    let counted = Arc::clone(&charges);
    // Charges, and then fails in its first two attempts.
    let pay = async move |attempt: Attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>(counted.fetch_add(1, Relaxed))).await.unwrap();
        if attempt.number() <= 2 { StatusCode::BAD_GATEWAY } else { StatusCode::CREATED }
    };
    let routes = Router::new().route("/charges", post(pay));
    let old = IdempotencyLayer::new(Arc::clone(&store))
        .on_abandoned(OnAbandoned::Rerun)
        .outcome(|response| if response.status.is_server_error() { Outcome::Interrupted } else { Outcome::Done });
    let new = IdempotencyLayer::new(store).recommended().scope_from((), |Extension::<u64>(user)| user);
    let before = routes.clone().route_layer(old.clone());
    let between = during_migration(routes.clone(), old, new.clone());
    let after = routes.route_layer(new);

    let mut statuses = Vec::new();
    for app in [&before, &between, &before, &between, &after] {
        let request = Request::post("/charges").header("Idempotency-Key", "order-1").extension(7_u64);
        statuses.push(app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status().as_u16());
    }
    assert_eq!((statuses, charges.load(Relaxed)), (vec![502, 502, 201, 201, 201], 1));
}
