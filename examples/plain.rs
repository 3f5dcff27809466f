//! The middleware in front of an ordinary axum handler. It needs no database.
//!
//! ```sh
//! cargo run --example plain
//! # Send this twice. The second response is a replay of the first.
//! curl -i http://127.0.0.1:3000/v1/comments -H 'Authorization: Bearer anna' -H 'Idempotency-Key: key-1' -d 'Hello'
//! ```
//!
//! `examples/production.rs` adds a durable and encrypted store, and also shuts down at SIGTERM.

use std::{env, error::Error, time::Duration};

use axum::{
    Router,
    extract::FromRequestParts,
    http::{HeaderValue, StatusCode, header, request::Parts},
    routing::post,
};
use tokio::{net::TcpListener, signal::ctrl_c};
use tower_idempotency::{IdempotencyLayer, MemoryStore};
use uuid::Uuid;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    // This store loses its keys at a restart, and the layer logs a warning about that.
    let idempotency = IdempotencyLayer::new(MemoryStore::new()).recommended().scope_from((), |User(name)| name);
    // The layer guards only the routes that were added before it.
    let app = Router::new().route("/v1/comments", post(add_comment)).route_layer(idempotency.clone());

    let listener = TcpListener::bind(env::args().nth(1).as_deref().unwrap_or("127.0.0.1:3000")).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    // Unlike axum alone, this also waits for handlers whose clients have disconnected.
    idempotency.serve_until(async { _ = ctrl_c().await }, Duration::from_secs(20), server).await?;
    Ok(())
}

/// Each run creates a new ID, so a repeated ID shows that the handler did not run again.
async fn add_comment(User(name): User, text: String) -> (StatusCode, String) {
    (StatusCode::CREATED, format!("comment {} by {name}: {text}\n", Uuid::new_v4()))
}

struct User(&'static str);

impl<State: Sync> FromRequestParts<State> for User {
    type Rejection = StatusCode;

    /// A real service would look up the token, or verify its signature.
    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, StatusCode> {
        match head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes) {
            Some(b"Bearer anna") => Ok(Self("Anna")),
            Some(b"Bearer bert") => Ok(Self("Bert")),
            _ => Err(StatusCode::UNAUTHORIZED),
        }
    }
}
