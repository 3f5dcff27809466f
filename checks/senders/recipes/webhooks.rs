use axum::http::HeaderName;
use standardwebhooks::Webhook;
use tower_idempotency::{IdempotencyLayer, KeySource, Store};

pub fn standard<S: Store>(
    store: S,
    endpoint: &str,
    secret: String,
) -> IdempotencyLayer<S> {
    let key = secret.trim_start_matches("whsec_");
    assert!(!key.is_empty(), "anyone could sign with an empty secret");
    let verifier = Webhook::new(key).expect("the secret is Base64");
    let id = KeySource::header(HeaderName::from_static("webhook-id"));
    IdempotencyLayer::new(store).webhook(endpoint, id, move |head, body| {
        verifier.verify(body, &head.headers).is_ok()
    })
}
