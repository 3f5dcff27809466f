//! The order of layers for compressed requests.

use std::io::Write;

use axum::{Router, body::Body, http::Request, routing::post};
use flate2::{Compression, GzBuilder};
use tower::ServiceExt;
use tower_http::decompression::RequestDecompressionLayer;
use tower_idempotency::{IdempotencyLayer, MemoryStore};

async fn send(app: &Router, level: u32, body: &str) -> u16 {
    let mut gzip = GzBuilder::new().write(Vec::new(), Compression::new(level));
    gzip.write_all(body.as_bytes()).unwrap();
    let request = Request::post("/").header("idempotency-key", "k").header("content-encoding", "gzip");
    app.clone().oneshot(request.body(Body::from(gzip.finish().unwrap())).unwrap()).await.unwrap().status().as_u16()
}

#[tokio::test]
async fn a_retry_that_is_compressed_differently_matches_only_with_decompression_outside() {
    let routes = Router::new().route("/", post(async || "charged"));
    let layer = || IdempotencyLayer::new(MemoryStore::new()).request_limit(1000);
    let outside = routes.clone().route_layer(layer()).layer(RequestDecompressionLayer::new());
    let inside = routes.layer(RequestDecompressionLayer::new()).route_layer(layer());
    for (app, retry) in [(&outside, 200), (&inside, 400)] {
        assert_eq!([send(app, 1, "{}").await, send(app, 0, "{}").await], [200, retry]);
    }
    assert_eq!(send(&outside, 1, &" ".repeat(2000)).await, 413);
}
