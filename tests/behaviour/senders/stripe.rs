//! Delivers events as Stripe does. `tests/libraries/senders` signs them with Stripe's own library.

use std::time::UNIX_EPOCH;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::*;

pub(super) const ENDPOINT: &str = "webhook/stripe";
pub(super) const PATH: &str = "/webhooks/stripe";
pub(super) const PING: &str = "v2.core.event_destination.ping";
pub(super) const SECRET: &str = "whsec_test";

/// Signs an event with this secret. As in a redelivery, the signature and the body are new each time.
pub(super) fn signed(secret: &str, event: &Value) -> Request<String> {
    let mut event = event.clone();
    event["pending_webhooks"] = fastrand::u32(..).into();
    let body = format!("{event:#}");
    let time = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap().chain_update(format!("{time}.{body}"));
    let signature = format!("t={time},v1={}", hex::encode(mac.finalize().into_bytes()));
    Request::post(PATH).header(JSON.0, JSON.1).header("stripe-signature", signature).body(body).unwrap()
}

/// A thin event, which only refers to its object.
pub(super) fn thin_event(kind: &str) -> Value {
    let related = serde_json::json!({ "id": "obj_1", "url": "/v1/objects/obj_1" });
    let object = "v2.core.event";
    serde_json::json!({ "id": "evt_thin", "object": object, "type": kind, "livemode": true, "related_object": related })
}

pub(super) async fn deliver_with(secret: &str, app: &Router, event: &Value) -> StatusCode {
    app.clone().oneshot(signed(secret, event)).await.unwrap().status()
}

pub(super) async fn deliver(app: &Router, event: &Value) -> StatusCode {
    deliver_with(SECRET, app, event).await
}
