//! Moving to another store, as `docs/migrating.md` advises.

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Outcome, Store};

use crate::support::prelude::Runs;

// Its lines are short enough for the page that prints it.
#[rustfmt::skip]
/// `old` is your layer as it is. `new` commits nothing: it is not transactional yet.
pub(super) fn during_migration(
    routes: Router,
    old: IdempotencyLayer<impl Store>,
    new: IdempotencyLayer<impl Store>,
) -> Router {
    // The old layer marks each response that it has not stored, and such a
    // mark comes first. So the new layer stores all the others, errors too.
    let new = new.outcome(|_| Outcome::Done);
    routes.route_layer(old).route_layer(new)
}

#[test]
fn the_guide_prints_this_function() {
    let function = include_str!("new_store.rs").split("#[rustfmt::skip]\n").nth(1).unwrap();
    let function = function.split("\n\n").next().unwrap().replace("pub(super) ", "");
    assert!(crate::docs::readme::read("docs/migrating.md").contains(&function));
}

#[tokio::test]
async fn a_new_store_around_the_old_one_learns_its_responses() {
    let (old_store, new_store) = (Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new()));
    let charges = || Router::new().route("/charges", post(async |_: Attempt| "charged"));
    let old = || IdempotencyLayer::new(old_store.clone());
    let new = || IdempotencyLayer::new(new_store.clone());

    // 1. What you run today.
    let before = charges().route_layer(old());
    // 2. For one retention: the old store still decides, and the new one learns.
    let between = during_migration(charges(), old(), new());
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

#[tokio::test]
async fn after_the_move_a_retry_runs_only_if_the_old_layer_would_have_run_it() {
    type Layer = IdempotencyLayer<MemoryStore>;
    type Mode = fn(Layer) -> Layer;
    let modes: [(&str, Mode); 3] =
        [("new", |layer| layer), ("recommended", Layer::recommended), ("resumable", Layer::resumable)];
    let layer = |mode: fn(Layer) -> Layer| mode(Layer::new(MemoryStore::new()).scope(|_| Some("anna".into())));
    let pairs = modes.into_iter().flat_map(|old| modes.map(|new| (old, new)));
    for ((old_name, old), (new_name, new)) in pairs {
        for code in [201, 400, 401, 402, 404, 409, 422, 429, 500, 503] {
            for has_step in [false, true] {
                let runs = Runs::default();
                let counted = runs.clone();
                let pay = async move |attempt: Attempt| {
                    counted.count();
                    if has_step {
                        attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
                    }
                    StatusCode::from_u16(code).unwrap()
                };
                let (routes, new) = (Router::new().route("/", post(pay)), layer(new));
                let send = async |app: Router| {
                    let request = Request::post("/").header("Idempotency-Key", "order-1").body(Body::empty());
                    let (before, response) = (runs.total(), app.oneshot(request.unwrap()).await.unwrap());
                    (response.status(), runs.total() > before)
                };
                let alone = routes.clone().route_layer(layer(old));
                let expected = [send(alone.clone()).await, send(alone).await];
                let first = send(during_migration(routes.clone(), layer(old), new.clone())).await;
                let (_, ran) = send(routes.route_layer(new)).await;
                let case = format!("{old_name} to {new_name}, {code}, with a step: {has_step}");
                assert_eq!((first, ran), (expected[0], expected[1].1), "{case}");
            }
        }
    }
}
