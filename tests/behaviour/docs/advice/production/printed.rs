//! The code of `docs/production.md`. `tests/behaviour/docs/readme.rs` compares the two texts.

use super::service::*;

use axum::{Router, http::Method, routing::post, routing::put};
use tower_idempotency::{EncryptedStore, EncryptionKeys, IdempotencyLayer};
use tower_idempotency::{RunToEndLayer, Store};

fn idempotency(
    store: impl Store,
    keys: EncryptionKeys,
) -> IdempotencyLayer<impl Store> {
    IdempotencyLayer::new(EncryptedStore::new(store, keys))
        .recommended()
        .keyed_fingerprint()
        .require_key() // Only if all your clients send keys.
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
}

fn app(layer: IdempotencyLayer<impl Store>, state: AppState) -> Router {
    let anonymous = layer.clone().scope(|_| Some("anonymous".into()));
    let users = layer.scope_from(state.clone(), |it: User| format!("user/{}", it.id));

    let public = Router::new().route("/users", post(register)).route_layer(anonymous);
    let private = Router::new()
        .route("/articles", post(create_article).get(list_articles))
        .route("/articles/{id}", put(update_article).delete(delete_article))
        .route("/user/password", put(change_password))
        .route("/api-keys", post(create_api_key))
        .route_layer(users);

    Router::new()
        .route("/login", post(log_in)) // No idempotency layer guards this route.
        .merge(public)
        .merge(private)
        // Add compression, decompression, authentication and rate limits here.
        .layer(session_layer(&state))
        .layer(RunToEndLayer) // Lets the layers above finish if the client disconnects.
        .layer(timeout_layer())
        // Add CORS, catch-panic and tracing here.
        .with_state(state)
}

use axum::http::{StatusCode, response::Parts};
use tower_idempotency::Outcome;

fn correctable(response: &Parts) -> Outcome {
    match response.status {
        StatusCode::NOT_FOUND | StatusCode::CONFLICT => Outcome::NothingDone,
        _ => Outcome::of(response),
    }
}

use std::{env, error::Error, time::Duration};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tower_idempotency::PostgresStore;

async fn serve(listener: TcpListener, state: AppState) -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let store = PostgresStore::connect(&env::var("DATABASE_URL")?).await?;
    store.migrate().await?; // Creates the table `idempotency_keys`.
    let layer = idempotency(store, env::var("IDEMPOTENCY_ENCRYPTION_KEYS")?.parse()?);

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    };
    let app = app(layer.clone(), state);
    axum::serve(listener, app).with_graceful_shutdown(stop).await?;
    match layer.drain(Duration::from_secs(20)).await {
        0 => Ok(()),
        left => Err(format!("{left} requests were interrupted").into()),
    }
}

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
pub(super) fn layer(store: impl Store) -> IdempotencyLayer<impl Store> {
    idempotency(store, super::KEYS.parse().unwrap())
}

pub(super) fn layer_with_keys(store: impl Store, keys: EncryptionKeys) -> IdempotencyLayer<impl Store> {
    idempotency(store, keys)
}

pub(super) fn router(layer: IdempotencyLayer<impl Store>, state: &AppState) -> Router {
    app(layer, state.clone())
}

pub(super) const CORRECTABLE: fn(&Parts) -> Outcome = correctable;

pub(super) async fn run_server(listener: TcpListener, state: AppState) {
    serve(listener, state).await.unwrap();
}
