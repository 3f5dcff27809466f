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
async fn a_resumable_inner_layer_rejects_only_the_methods_and_paths_that_it_guards() {
    for (method, path, expected) in [
        (Method::POST, "/shop.Shop/Pay", (500, 0)),
        (Method::PUT, "/shop.Shop/Pay", (200, 1)),
        (Method::POST, "/grpc.health.v1.Health/Check", (200, 1)),
    ] {
        let runs = Runs::default();
        let counted = runs.clone();
        let routes = Router::new().fallback(async move || counted.count().to_string());
        let status = send(routes, inner().resumable().grpc(), method.clone(), path).await;
        assert_eq!((status, runs.total()), expected, "{method} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_ignored_options_of_an_inner_layer_are_reported_unless_it_rejects_the_request() {
    for (inner, status_of_post) in [(inner().resumable(), 500), (inner().recommended(), 200), (inner(), 200)] {
        for (method, status, expected) in
            [(Method::PUT, 200, 0), (Method::POST, status_of_post, usize::from(status_of_post == 200))]
        {
            let (log, _guard) = Log::start();
            assert_eq!(send(succeeding(), inner.clone().max_steps(7), method, "/").await, status);
            assert_eq!(log.events("inner_options_ignored", &["max_steps"]).len(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_inner_layer_that_finds_no_key_still_authenticates_the_request() {
    for (inner, status) in [(inner(), 200), (inner().resumable(), 500)] {
        let rejecting = inner.clone().scope_async(async |_| Err(reply(Response::builder().status(403), "")));
        assert_eq!(send(succeeding(), rejecting.clone(), Method::POST, "/").await, 403);
        assert_eq!(send(succeeding(), rejecting, Method::PUT, "/").await, 200);
        let accepting = inner.scope_async(async |_| Ok::<_, Response<Reply>>("tenant".into()));
        assert_eq!(send(succeeding(), accepting, Method::POST, "/").await, status);
    }
}

/// Returns the outcome with which each layer has counted a request, from the inside out.
#[cfg(feature = "full")]
async fn outcomes(inner: Layer, status: u16) -> Vec<String> {
    let (log, _guard) = Log::start();
    assert_eq!(send(succeeding(), inner, Method::POST, "/").await, status);
    let outcome = |line: &String| line.rsplit_once("outcome=\"").unwrap().1.split('"').next().unwrap().to_owned();
    log.events("request_ended", &[]).iter().map(outcome).collect()
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn a_plain_inner_layer_does_not_count_the_request() {
    assert_eq!(outcomes(inner(), 200).await, ["completed"]);
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn a_resumable_inner_layer_counts_its_rejection_as_nested_and_the_outer_layer_releases_the_key() {
    assert_eq!(outcomes(inner().resumable(), 500).await, ["nested", "released"]);
}
