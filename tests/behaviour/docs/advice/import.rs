//! Importing the rows of an old table, as `docs/upgrading.md` advises.

use axum::{
    Router,
    body::{Body, to_bytes},
    http::{Request, StatusCode},
    routing::post,
};
use sha2::{Digest, Sha256};
use tower::ServiceExt;
use tower_idempotency::{Fingerprint, Fingerprinter, IdempotencyLayer, MemoryStore};

/// The hash from an old row, which replaces the body.
#[derive(Clone)]
struct KnownHash([u8; 32]);

#[tokio::test]
async fn an_imported_row_is_replayed() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).fingerprint(Fingerprinter::custom(|head, body| {
        let known = head.extensions.get::<KnownHash>().map(|known| known.0);
        Fingerprint::from_bytes(known.unwrap_or_else(|| Sha256::digest(body).into()))
    }));

    // key, request_hash, response_status, response_body
    let rows = [("order-7001", Sha256::digest("100 EUR").into(), StatusCode::CREATED, "charge 1")];
    for (key, hash, status, body) in rows {
        let import = Router::new().fallback(async move || (status, body)).layer(layer.clone());
        let request = Request::post("/").header("Idempotency-Key", key).extension(KnownHash(hash)).body(Body::empty());
        assert_eq!(import.oneshot(request.unwrap()).await.unwrap().status(), status);
    }

    let app = Router::new().route("/charges", post(async || "a second charge")).route_layer(layer);
    let retry = Request::post("/charges").header("Idempotency-Key", "order-7001").body(Body::from("100 EUR")).unwrap();
    let response = app.oneshot(retry).await.unwrap();
    assert_eq!(response.headers()["idempotent-replayed"], "true");
    assert_eq!(to_bytes(response.into_body(), 100).await.unwrap(), "charge 1");
}
