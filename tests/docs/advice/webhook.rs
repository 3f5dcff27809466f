//! Guarding a webhook with the layer, as `docs/work.md` advises.

use std::time::Duration;

use axum::{
    Router,
    body::Body,
    http::{HeaderName, Request, StatusCode},
    routing::post,
};
use tower::ServiceExt;
use tower_idempotency::{Attempt, Fingerprint, Fingerprinter, IdempotencyLayer, MemoryStore, Outcome, Scope};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test(start_paused = true)]
async fn the_header_of_a_webhook_serves_as_its_key() {
    // Add a layer around this one that checks the signature.
    let webhooks = IdempotencyLayer::new(MemoryStore::new())
        .key_headers([HeaderName::from_static("webhook-id")])
        .require_key()
        .retention(7 * DAY)
        .fingerprint(Fingerprinter::custom(|_, _| Fingerprint::from_bytes([0; 32])))
        .scope(|_| Some(Scope::new("webhooks of the bank")))
        // After a failure, the sender delivers the event again. That delivery has to run, not to get the stored failure.
        .outcome(|response| if response.status.is_success() { Outcome::Done } else { Outcome::Interrupted });

    let book = async |attempt: Attempt| if attempt.is_rerun() { StatusCode::OK } else { StatusCode::BAD_GATEWAY };
    let app = Router::new().route("/webhooks/bank", post(book)).route_layer(webhooks);
    let deliver = async |sent: &'static str| {
        let request = Request::post("/webhooks/bank").header("webhook-id", "msg_1").body(Body::from(sent)).unwrap();
        app.clone().oneshot(request).await.unwrap()
    };
    assert_eq!(deliver("Monday, 9:00").await.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(deliver("Monday, 9:05").await.status(), StatusCode::OK);
    tokio::time::advance(3 * DAY).await;
    assert_eq!(deliver("Thursday").await.headers()["idempotent-replayed"], "true");
}
