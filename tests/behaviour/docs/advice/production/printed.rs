//! The layer of `docs/production.md`, and the router of `docs/sessions.md`. Tests compare the texts.

use axum::http::Method;
use tower_idempotency::{EncryptedStore, EncryptionKeys};

use super::service::*;

type Idempotency<S> = IdempotencyLayer<EncryptedStore<S>>;

pub(super) fn idempotency<S: Store>(store: S, keys: EncryptionKeys) -> Idempotency<S> {
    IdempotencyLayer::new(EncryptedStore::new(store, keys))
        .recommended()
        .require_key()
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
}

use axum::middleware::{map_request, map_response};
use axum::{Router, extract::Request, response::Response, routing::post, routing::put};
use tower_idempotency::{IdempotencyLayer, RunToEndLayer, Store};

fn app(layer: IdempotencyLayer<impl Store>, state: AppState) -> Router {
    let anonymous = layer.clone().scope(|_| Some("anonymous".into()));
    let users = layer.scope_from(state.clone(), |it: User| format!("user/{}", it.id));

    let public = Router::new().route("/users", post(register)).route_layer(anonymous);
    let private = Router::new()
        .route("/articles", post(create_article).get(list_articles))
        .route("/articles/{id}", put(update_article).delete(delete_article))
        .route("/user/password", put(change_password))
        .route("/api-keys", post(create_api_key))
        .route_layer(map_request(reload::<Request>))
        .route_layer(users)
        .route_layer(map_response(reload::<Response>));

    Router::new()
        .route("/login", post(log_in))
        .route("/logout", post(log_out))
        .merge(public)
        .merge(private)
        .layer(session_layer(&state))
        .layer(RunToEndLayer)
        .layer(timeout_layer())
        .with_state(state)
}

use axum::http::StatusCode;
use tower_sessions::Session;

async fn reload<T>(session: Session, message: T) -> Result<T, StatusCode> {
    if session.id().is_some() && !session.is_modified() {
        session.load().await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    }
    Ok(message)
}

pub(super) mod outcome {
    use axum::http::{StatusCode, response::Parts};
    use tower_idempotency::Outcome;

    fn correctable(response: &Parts) -> Outcome {
        match response.status {
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => Outcome::NothingDone,
            _ => Outcome::of(response),
        }
    }

    pub(crate) const CORRECTABLE: fn(&Parts) -> Outcome = correctable;
}

/// Follows "Test a guarded route", on the router with sessions.
#[tokio::test]
async fn a_retry_is_replayed() {
    use axum::{body::Body, http::Request};
    use tower::ServiceExt;
    use tower_idempotency::MemoryStore;

    let layer = idempotency(MemoryStore::new(), EncryptionKeys::new(1, [0; 32]));
    let app = app(layer, AppState::default());
    for is_retry in [false, true] {
        let request = Request::post("/articles")
            .header("authorization", "Bearer anna")
            .header("idempotency-key", "key-1");
        let request = request.body(Body::from("Hello")).unwrap();
        let response = app.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), 201);
        assert_eq!(response.headers().contains_key("idempotent-replayed"), is_retry);
    }
}

// The page's functions are private, so the tests reach them through these.

/// Returns the page's layer, which has no scope yet.
pub(super) fn layer<S: Store>(store: S) -> IdempotencyLayer<EncryptedStore<S>> {
    idempotency(store, super::KEYS.parse().unwrap())
}

pub(super) fn layer_with_keys(store: impl Store, keys: EncryptionKeys) -> IdempotencyLayer<impl Store> {
    idempotency(store, keys)
}

pub(super) fn router(layer: IdempotencyLayer<impl Store>, state: &AppState) -> Router {
    app(layer, state.clone())
}
