//! An application that authenticates in an extractor.

pub(super) use std::{sync::Arc, time::Duration};

pub(super) use axum::{Router, response::IntoResponse, routing::post};
pub(super) use http::StatusCode;
pub(super) use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Outcome, Store};

pub(super) use support::sockets::{Answer, PATIENCE, Runs, eventually};

use std::sync::Mutex;

use axum::{body::Body, extract::FromRequestParts};
use http::{Request, request::Parts};
use http_body_util::BodyExt;
use tower::ServiceExt;
use tower_idempotency::{IdempotencyKey, store::RecordId};

pub(super) const ORDER: &str = r#"{"amount":5,"item":7}"#;

/// The tokens that were revoked. Any other `NAME.ANYTHING` is valid, unless it ends with `expired`.
#[derive(Clone, Default)]
pub(super) struct Sessions(pub(super) Arc<Mutex<Vec<&'static str>>>);

pub(super) struct User(pub(super) String);

impl FromRequestParts<Sessions> for User {
    type Rejection = (StatusCode, [(&'static str, &'static str); 1], &'static str);

    async fn from_request_parts(head: &mut Parts, sessions: &Sessions) -> Result<Self, Self::Rejection> {
        tokio::task::yield_now().await;
        match head.headers["authorization"].to_str().unwrap() {
            token if token.ends_with("expired") || sessions.0.lock().unwrap().contains(&token) => {
                Err((StatusCode::UNAUTHORIZED, [("www-authenticate", "Shop")], "log in again"))
            }
            token => Ok(Self(token.split('.').next().unwrap().to_owned())),
        }
    }
}

/// The recommended set-up, with time for a busy machine.
pub(super) fn recommended<S>(layer: IdempotencyLayer<S>, sessions: &Sessions) -> IdempotencyLayer<S> {
    layer.recommended().scope_from(sessions.clone(), |user: User| user.0).store_timeout(PATIENCE)
}

pub(super) fn in_memory() -> IdempotencyLayer<MemoryStore> {
    recommended(IdempotencyLayer::new(MemoryStore::new()), &Sessions::default())
}

/// Lets a layer have steps, which one that runs requests at most once refuses.
pub(super) fn with_steps<S>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.on_abandoned(OnAbandoned::Rerun)
}

pub(super) fn id(scope: &str, key: &str) -> RecordId {
    RecordId::new(scope.into(), IdempotencyKey::new(key).unwrap())
}

pub(super) fn request(token: &str) -> http::request::Builder {
    Request::post("/").header("authorization", token).header("content-type", "application/json")
}

pub(super) async fn send(app: &Router, request: Request<Body>) -> Answer {
    let (head, body) = app.clone().oneshot(request).await.unwrap().into_parts();
    Answer {
        status: head.status,
        headers: head.headers,
        body: body.collect().await.unwrap().to_bytes(),
        trailers: None,
    }
}

/// Sends a request with a key. Returns its status, and whether it was a replay.
pub(super) async fn order(app: &Router, key: &str, token: &str, body: &'static str) -> (u16, bool) {
    let answer = send(app, request(token).header("idempotency-key", key).body(body.into()).unwrap()).await;
    (answer.status.as_u16(), answer.is_replay())
}

/// The same for the usual caller and body.
pub(super) async fn pay(app: &Router, key: &str) -> (u16, bool) {
    order(app, key, "anna.1", ORDER).await
}

pub(super) async fn step(attempt: &Attempt, name: &str, runs: &Runs) {
    attempt.step(name, async |_| Ok::<_, ()>(runs.count())).await.unwrap();
}

/// A handler whose status is its key. If `has_step` is set, the layer gets steps, and the handler finishes one.
pub(super) fn responding(layer: IdempotencyLayer<impl Store>, has_step: bool) -> Router {
    let handler = async move |attempt: Attempt| {
        if has_step {
            step(&attempt, "charge", &Runs::default()).await;
        }
        attempt.key().as_str().parse::<StatusCode>().unwrap()
    };
    Router::new().route("/", post(handler)).route_layer(if has_step { with_steps(layer) } else { layer })
}

/// Sends the request with this status as its key, and says what became of the key.
pub(super) async fn fate(layer: &IdempotencyLayer<impl Store>, has_step: bool, status: u16) -> &'static str {
    use tower_idempotency::KeyStatus::{Completed, Interrupted, Unknown};
    assert_eq!(pay(&responding(layer.clone(), has_step), &status.to_string()).await, (status, false));
    match layer.status(&id("anna", &status.to_string())).await.unwrap() {
        Completed(_) => "stored",
        Interrupted => "interrupted",
        Unknown => "free",
        other => panic!("{other:?}"),
    }
}
