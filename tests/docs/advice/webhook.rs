//! Guarding a webhook with the layer, as `docs/work.md` advises.

use axum::{
    Router,
    body::Body,
    http::{HeaderName, Request, StatusCode},
    routing::post,
};
use tower::ServiceExt;
use tower_idempotency::{IdempotencyLayer, MemoryStore, Outcome, Scope};

#[tokio::test]
async fn the_header_of_a_webhook_serves_as_its_key() {
    // Add a layer around this one that checks the signature.
    let webhooks = IdempotencyLayer::new(MemoryStore::new())
        .key_headers([HeaderName::from_static("webhook-id")])
        .require_key()
        .scope(|_| Some(Scope::new("webhooks of the bank")))
        // After a failure, the sender delivers the event again. That delivery has to run, not to get the stored failure.
        .outcome(|response| if response.status.is_success() { Outcome::Done } else { Outcome::Interrupted });

    let app = Router::new().route("/webhooks/bank", post(async || "booked")).route_layer(webhooks);
    let deliver = async || {
        let request = Request::post("/webhooks/bank").header("webhook-id", "msg_1").body(Body::from("{}")).unwrap();
        app.clone().oneshot(request).await.unwrap()
    };
    assert_eq!(deliver().await.status(), StatusCode::OK);
    assert_eq!(deliver().await.headers()["idempotent-replayed"], "true");
}
