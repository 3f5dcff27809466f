//! Scoping keys by account, as `docs/production.md` advises.

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::post,
};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Scope};

#[derive(Clone)]
struct Account(&'static str);

/// Finds the account of an API key. An account can have several keys, and replaces them from time to time.
async fn authenticate(mut request: Request, next: Next) -> Response {
    let account = match request.headers().get("x-api-key").map(|key| key.as_bytes()) {
        Some(b"old key of anna" | b"new key of anna") => Account("anna"),
        Some(b"key of bert") => Account("bert"),
        _ => return StatusCode::UNAUTHORIZED.into_response(),
    };
    request.extensions_mut().insert(account);
    next.run(request).await
}

#[tokio::test]
async fn a_scope_by_account_survives_a_new_api_key() {
    let idempotency = IdempotencyLayer::new(MemoryStore::new())
        .scope(|request| request.extensions.get::<Account>().map(|account| Scope::new(account.0)));

    let app = Router::new()
        .route("/charges", post(async |attempt: Attempt| format!("charged: {}", attempt.scope().as_str())))
        .route_layer(idempotency)
        // The last layer is the outermost, so it runs first.
        .layer(from_fn(authenticate));

    let charge = async |api_key: &str| {
        let request = Request::post("/charges").header("x-api-key", api_key).header("Idempotency-Key", "order-1");
        let response = app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        let is_replay = response.headers().contains_key("idempotent-replayed");
        (to_bytes(response.into_body(), 1024).await.unwrap(), is_replay)
    };
    assert_eq!(charge("old key of anna").await, ("charged: anna".into(), false));
    assert_eq!(charge("key of bert").await, ("charged: bert".into(), false));
    // Anna's API key was replaced before her retry. The account is the same, so she gets a replay.
    assert_eq!(charge("new key of anna").await, ("charged: anna".into(), true));
}
