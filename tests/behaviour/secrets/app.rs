//! Instances of one service with different encryption keys, and a client that sends a password.

pub(super) use std::sync::Mutex;

pub(super) use support::{log::Log, prelude::*};
pub(super) use tower_idempotency::{EncryptedStore, EncryptionKeys, Fingerprint, store::RecordId};

pub(super) use crate::helpers::post_boxed;

use tower_idempotency::IdempotencyKey;

pub(super) type AnyLayer = IdempotencyLayer<Arc<dyn Store>>;
pub(super) type Configure = fn(AnyLayer) -> AnyLayer;

pub(super) const JSON: &str = "application/json";
pub(super) const PASSWORD: &str = r#"{"name":"anna","password":"hunter2"}"#;
pub(super) const OTHER_PASSWORD: &str = r#"{"name":"anna","password":"hunter3"}"#;
pub(super) const TOKEN: &str = "session-token";

/// Wraps a store with the keys of these numbers. The first one encrypts.
pub(super) fn encrypted<S: Clone>(store: &S, numbers: &[u8]) -> EncryptedStore<S> {
    let list = Vec::from_iter(numbers.iter().map(|number| format!("{number}:{}", hex::encode([*number; 32]))));
    EncryptedStore::new(store.clone(), list.join(",").parse().unwrap())
}

pub(super) fn layer(store: impl Store) -> AnyLayer {
    let store: Arc<dyn Store> = Arc::new(store);
    IdempotencyLayer::new(store).scope(|_| Some("anna".into())).store_timeout(PATIENCE)
}

/// Returns a plain layer that has steps, because it does not run requests at most once.
pub(super) fn with_steps(store: impl Store) -> AnyLayer {
    layer(store).on_abandoned(OnAbandoned::Rerun)
}

pub(super) fn id(key: &str) -> RecordId {
    RecordId::new("anna".into(), IdempotencyKey::new(key).unwrap())
}

/// Returns a token, together with the number of the run.
pub(super) fn sign_up(runs: &Runs) -> Router {
    let runs = runs.clone();
    Router::new().route("/", post_boxed(async move |_| (StatusCode::CREATED, format!("{TOKEN} {}", runs.count()))))
}

pub(super) async fn send(routes: &Router, layer: &AnyLayer, key: &str, body: &str) -> Answer {
    send_as(&routes.clone().layer(layer.clone()), key, JSON, body).await
}

pub(super) async fn send_as(app: &Router, key: &str, content_type: &str, body: &str) -> Answer {
    let request = Request::post("/").header("idempotency-key", key).header("content-type", content_type);
    let response = app.clone().oneshot(request.body(body.to_owned()).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Answer { status: head.status, headers: head.headers, body, trailers: None }
}

pub(super) async fn is_keyed(store: &dyn Store, id: &RecordId) -> bool {
    store.lookup(id).await.unwrap().unwrap().fingerprint.as_bytes().ends_with(b"idk-hmac")
}
