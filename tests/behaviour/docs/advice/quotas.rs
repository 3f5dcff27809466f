//! A quota inside the layer, as "Layer order" in `docs/production.md` advises.

use axum::{
    Router,
    body::Body,
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::IntoResponse,
};
use support::sockets::Runs;
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Outcome};

use crate::helpers::post_boxed;

type Layer = IdempotencyLayer<MemoryStore>;

#[derive(Clone, Copy, PartialEq)]
enum Quota {
    Advised,
    Outside,
    CountsFailures,
    WithoutOutcome,
}

/// Sends an order without credit, tops up, and sends it three more times. Its first run is interrupted. Returns the
/// statuses, and the credits spent.
async fn order(mode: fn(Layer) -> Layer, quota: Quota) -> (Vec<u16>, usize) {
    let spent = Runs::default();
    let counter = spent.clone();
    let check = from_fn(move |request: Request, next: Next| {
        let spent = counter.clone();
        async move {
            if spent.total() >= *request.extensions().get::<usize>().unwrap() {
                let outcome = (quota != Quota::WithoutOutcome).then_some(Outcome::NothingDone);
                return (StatusCode::PAYMENT_REQUIRED, outcome, ()).into_response();
            }
            let response = next.run(request).await;
            if response.status().is_success() || quota == Quota::CountsFailures {
                spent.count();
            }
            response
        }
    });
    let handler = post_boxed(async |attempt: Attempt| {
        attempt.step("order", async |_| Ok::<_, ()>(())).await.unwrap();
        attempt.is_rerun().then_some(()).ok_or((StatusCode::BAD_GATEWAY, Outcome::Interrupted))
    });
    let layer = mode(Layer::new(MemoryStore::new()).scope(|_| Some("anna".into())));
    let routes = Router::new().route("/", handler);
    let app = if quota == Quota::Outside { routes.layer(layer).layer(check) } else { routes.layer(check).layer(layer) };
    let mut statuses = Vec::new();
    for credits in [0_usize, 5, 5, 5] {
        let request = Request::post("/").header("idempotency-key", "k").extension(credits).body(Body::empty());
        statuses.push(app.clone().oneshot(request.unwrap()).await.unwrap().status().as_u16());
    }
    (statuses, spent.total())
}

#[tokio::test(start_paused = true)]
async fn an_order_succeeds_after_a_top_up_and_costs_one_credit() {
    for mode in [|layer| layer, Layer::recommended, Layer::resumable] {
        assert_eq!(order(mode, Quota::Advised).await, (vec![402, 502, 200, 200], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn each_part_of_the_advice_is_needed() {
    assert_eq!(order(Layer::recommended, Quota::Outside).await.1, 2);
    assert_eq!(order(Layer::recommended, Quota::CountsFailures).await.1, 2);
    assert_eq!(order(Layer::recommended, Quota::WithoutOutcome).await.0, [402; 4]);
}
