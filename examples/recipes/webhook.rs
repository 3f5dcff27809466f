//! A webhook whose deliveries have several events, such as `{"events": [{"id": "ev_1", "type": "paid"}]}`.
//!
//! Each event has its own key, because the sender may group the events differently when it redelivers them. Here the
//! header `Webhook-Signature` has the body's HMAC-SHA256, so adapt `verify` and `Delivery` to your sender. The recipe
//! needs the crates `hex`, `hmac`, `serde`, `serde_json`, `sha2` and `tracing`.
//!
//! `book` stands for your work. This is plain mode, so after a crash `book` can run again. If that would do harm, make
//! the `Once` resumable, and call `book` in a step or a commit.

use std::time::Duration;

use axum::{
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::{MethodRouter, post},
};
use hmac::{Hmac, KeyInit, Mac};
use serde::Deserialize;
use sha2::Sha256;
use tower_idempotency::{Once, Scope, Store};

use super::book;

#[derive(Deserialize)]
struct Delivery {
    events: Vec<Event>,
}

#[derive(Deserialize)]
struct Event {
    id: String,
    r#type: String,
}

#[derive(Clone)]
struct Endpoint {
    once: Once,
    scope: Scope,
    mac: Hmac<Sha256>,
}

/// `endpoint` is the scope of this route's events, such as `webhook/bank/billing`.
pub fn webhook(store: impl Store, endpoint: &str, secret: &str) -> MethodRouter {
    assert!(!secret.is_empty(), "anyone could sign with an empty secret");
    let mac = Hmac::new_from_slice(secret.as_bytes()).expect("any length will do");
    let once = Once::new(store)
        .recommended()
        .lease(Duration::from_secs(180)) // Outlasts a database failover.
        .no_wait() // The waits for several events would add up.
        .retention(Duration::from_secs(35 * 24 * 3600)); // Outlasts the redeliveries.
    post(receive).with_state(Endpoint { once, scope: Scope::new(endpoint), mac })
}

async fn receive(
    State(Endpoint { once, scope, mac }): State<Endpoint>,
    headers: HeaderMap,
    body: Bytes,
) -> StatusCode {
    if verify(mac, &headers, &body).is_none() {
        return StatusCode::BAD_REQUEST;
    }
    // From here on, each failure is a 5xx, so that the sender delivers again.
    let Ok(Delivery { events }) = serde_json::from_slice(&body) else {
        tracing::error!("a signed delivery has an unknown format");
        return StatusCode::INTERNAL_SERVER_ERROR;
    };
    let mut status = StatusCode::OK;
    for event in events {
        // There is no `input`, because an event's fields can change between deliveries.
        let work = once.key_from(scope.clone(), &event.id);
        if let Err(error) = work.run(async move |_| book(event.r#type).await).await {
            // The loop continues, so that one failing event does not block the others.
            tracing::warn!(%error, "an event was not handled");
            status = StatusCode::SERVICE_UNAVAILABLE;
        }
    }
    status
}

fn verify(mac: Hmac<Sha256>, headers: &HeaderMap, body: &[u8]) -> Option<()> {
    let signature = hex::decode(headers.get("webhook-signature")?).ok()?;
    mac.chain_update(body).verify_slice(&signature).ok()
}
