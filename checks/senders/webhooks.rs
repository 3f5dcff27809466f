//! Webhook deliveries that are signed by the senders' own libraries.

use std::{
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use axum::{
    Router,
    body::to_bytes,
    http::{Request, StatusCode, request::Builder},
    routing::post,
};
use standardwebhooks::Webhook;
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore};

use crate::recipes::webhooks::{standard, stripe};

const SECRET: &str = "whsec_dGVzdHRlc3R0ZXN0";

/// Delivers forgeries, an event whose first run fails, and duplicates. `sign` gets a secret, a time and a body.
async fn check(layer: IdempotencyLayer<MemoryStore>, sign: fn(&str, u64, &str) -> Builder) {
    let book =
        async |attempt: Attempt, body: String| if attempt.is_rerun() { Ok(body) } else { Err(StatusCode::BAD_GATEWAY) };
    let app = Router::new().route("/", post(book)).route_layer(layer);
    let event = |delivery: u8| format!(r#"{{"id":"evt_1","name":"Müller","pending_webhooks":{delivery}}}"#);
    let deliver =
        async |head: Builder, delivery| app.clone().oneshot(head.body(event(delivery)).unwrap()).await.unwrap();
    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    for forged in [
        Request::post("/").header("webhook-id", "msg_1"),
        sign("whsec_b3RoZXJz", now(), &event(1)),
        sign(SECRET, now() - 600, &event(1)),
        sign(SECRET, now(), &event(9)),
    ] {
        assert_eq!(deliver(forged, 1).await.status(), 400);
    }
    assert_eq!(deliver(sign(SECRET, now(), &event(1)), 1).await.status(), 502);
    for (delivery, days) in [(2, 0), (3, 4), (4, 26)] {
        tokio::time::advance(Duration::from_secs(days * 86_400)).await;
        let response = deliver(sign(SECRET, now(), &event(delivery)), delivery).await;
        assert_eq!(response.status(), 200);
        assert_eq!(to_bytes(response.into_body(), 1000).await.unwrap(), event(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_standard_webhook_is_booked_once() {
    check(standard(MemoryStore::new(), Webhook::new(SECRET).unwrap()), |secret, time, body| {
        let signature = Webhook::new(secret).unwrap().sign("msg_1", time as i64, body.as_bytes()).unwrap();
        Request::post("/")
            .header("webhook-id", "msg_1")
            .header("webhook-timestamp", time)
            .header("webhook-signature", signature)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_event_of_stripe_is_booked_once() {
    check(stripe(MemoryStore::new(), SECRET.to_owned()), |secret, time, body| {
        let sign = "require('stripe').webhooks.generateTestHeaderString(JSON.parse(process.argv[1]))";
        let options = serde_json::json!({ "secret": secret, "timestamp": time, "payload": body }).to_string();
        let signed = Command::new("node").args(["--print", sign, &options]).output().unwrap();
        assert!(signed.status.success(), "scripts/check libraries installs the library: {signed:?}");
        Request::post("/").header("stripe-signature", signed.stdout.trim_ascii())
    })
    .await;
}
