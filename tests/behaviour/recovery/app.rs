//! A shop whose orders are interrupted after the charge.

pub(super) use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

pub(super) use http::Response;
pub(super) use tokio::time::{advance, sleep};
pub(super) use tower_idempotency::{Attempt, IdempotencyLayer, KeyStatus, MemoryStore, OnAbandoned, Once, Store};

pub(super) use crate::helpers::fast_forward;
pub(super) use support::sockets::{PATIENCE, Runs};

use axum::{Router, body::Body, routing::post};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use tower::{BoxError, ServiceExt};
use tower_idempotency::{IdempotencyKey, Outcome, store::RecordId};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).scope(|_| Some("shop".into())).store_timeout(PATIENCE)
}

/// Returns a layer that has steps although it has no recovery function.
pub(super) fn rerunning<S: Store>(store: S) -> IdempotencyLayer<S> {
    layer(store).on_abandoned(OnAbandoned::Rerun).lease(MINUTE / 2)
}

pub(super) fn id(key: &str) -> RecordId {
    RecordId::new("shop".into(), IdempotencyKey::new(key).unwrap())
}

/// Charges, and books only in a retry. The charge is named after the key that the gateway gets. The key `idle` has no step.
async fn order(attempt: Attempt) -> (StatusCode, Outcome, String) {
    let charge = match attempt.key().as_str() {
        "idle" => String::new(),
        _ => attempt.step("charge", async |key| Ok::<_, ()>(key)).await.unwrap(),
    };
    match attempt.is_rerun() {
        true => (StatusCode::CREATED, Outcome::Done, "booked".to_owned()),
        false => (StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted, charge),
    }
}

/// Returns the status and the body. An empty key is not sent.
pub(super) async fn pay(layer: &IdempotencyLayer<impl Store>, key: &str) -> (u16, String) {
    send(&Router::new().route("/", post(order)).route_layer(layer.clone()), key).await
}

/// Sends a request to a handler that succeeds without a step, and returns the status.
pub(super) async fn browse(layer: &IdempotencyLayer<impl Store>, key: &str) -> u16 {
    send(&Router::new().route("/", post(())).route_layer(layer.clone()), key).await.0
}

pub(super) async fn send(app: &Router, key: &str) -> (u16, String) {
    let request = if key.is_empty() { Request::post("/") } else { Request::post("/").header("idempotency-key", key) };
    let (head, body) = app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().into_parts();
    (head.status.as_u16(), String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
}

pub(super) async fn refund(attempt: Attempt, refunds: Runs) -> Result<Response<Bytes>, BoxError> {
    let charge: String = attempt.step_result("charge").await?.ok_or("there is no charge")?;
    attempt.step("refund", async |_| Ok::<_, String>(refunds.count())).await?;
    Ok(Response::builder().status(410).body(format!("refunded {charge}").into())?)
}

/// Lets the layer refund, and returns the count of refunds.
pub(super) fn refunding<S>(layer: IdempotencyLayer<S>, name: &str) -> (IdempotencyLayer<S>, Runs) {
    let refunds = Runs::default();
    let own = refunds.clone();
    (layer.recover(name, async move |attempt| refund(attempt, own).await), refunds)
}

pub(super) async fn is_completed(layer: &IdempotencyLayer<impl Store>, key: &str) -> bool {
    matches!(layer.status(&id(key)).await.unwrap(), KeyStatus::Completed(_))
}
