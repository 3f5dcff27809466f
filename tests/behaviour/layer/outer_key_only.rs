//! Stacked layers of which only the outer one finds a key, and so owns the record.

use http::header::ETAG;
use support::{log::Log, prelude::*};

type Layer = IdempotencyLayer<MemoryStore>;

fn outer() -> Layer {
    Layer::new(MemoryStore::new()).scope(|_| Some("tenant".into())).methods([Method::POST, Method::PUT])
}

fn inner() -> Layer {
    Layer::new(MemoryStore::new()).scope(|_| Some("tenant".into())).key_headers([ETAG])
}

/// Sends a request with the outer layer's key, and returns the status.
async fn send(routes: Router, inner: Layer, method: Method, path: &str) -> u16 {
    let request = Request::builder().method(method).uri(path).header("idempotency-key", "k");
    let app = routes.layer(inner).layer(outer());
    app.oneshot(request.body(axum::body::Body::empty()).unwrap()).await.unwrap().status().as_u16()
}

fn succeeding() -> Router {
    Router::new().fallback(async || ())
}

#[tokio::test(start_paused = true)]
async fn a_resumable_inner_layer_adds_its_rules_only_to_the_methods_and_paths_that_it_guards() {
    let routes = Router::new().fallback(async |attempt: Attempt| {
        attempt.step("charge", async |_| Err::<(), _>("timeout")).await.unwrap_err();
        StatusCode::PAYMENT_REQUIRED
    });
    for (method, path, expected) in [
        (Method::POST, "/shop.Shop/Pay", 503),
        (Method::PUT, "/shop.Shop/Pay", 402),
        (Method::POST, "/grpc.health.v1.Health/Check", 402),
    ] {
        let status = send(routes.clone(), inner().resumable().grpc(), method.clone(), path).await;
        assert_eq!(status, expected, "{method} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_ignored_options_of_an_inner_layer_are_reported_in_every_mode() {
    for inner in [inner().resumable(), inner().recommended(), inner()] {
        for (method, expected) in [(Method::PUT, 0), (Method::POST, 1)] {
            let (log, _guard) = Log::start();
            assert_eq!(send(succeeding(), inner.clone().max_steps(7), method, "/").await, 200);
            assert_eq!(log.events("inner_options_ignored", &["max_steps"]).len(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_inner_layer_that_only_adds_its_rules_does_not_authenticate_the_request() {
    let rejecting = inner().resumable().scope_async(async |_| Err(reply(Response::builder().status(403), "")));
    assert_eq!(send(succeeding(), rejecting.clone(), Method::POST, "/").await, 200);
    assert_eq!(send(succeeding(), rejecting.require_key(), Method::POST, "/").await, 403);
}

/// Returns the outcome with which each layer has counted a request, from the inside out.
#[cfg(feature = "full")]
async fn outcomes(inner: Layer) -> Vec<String> {
    let (log, _guard) = Log::start();
    assert_eq!(send(succeeding(), inner, Method::POST, "/").await, 200);
    let outcome = |line: &String| line.rsplit_once("outcome=\"").unwrap().1.split('"').next().unwrap().to_owned();
    log.events("request_ended", &[]).iter().map(outcome).collect()
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn an_inner_layer_that_adds_no_rule_does_not_count_the_request() {
    assert_eq!(outcomes(inner()).await, ["completed"]);
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn an_inner_layer_that_only_adds_its_rules_counts_the_request_as_nested() {
    assert_eq!(outcomes(inner().resumable()).await, ["nested", "completed"]);
}
