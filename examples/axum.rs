//! A resumable axum handler, with authentication and a graceful shutdown. It needs no database. For an ordinary
//! handler, copy `plain.rs` instead.
//!
//! ```sh
//! cargo run --example axum
//! # Send this twice.
//! curl -i http://127.0.0.1:3000/v1/charges -H 'Authorization: Bearer anna' -H 'Idempotency-Key: order-1' -d '19.99 EUR'
//! ```
//!
//! In your own application, add `tracing-subscriber`, and enable tokio's `signal` feature.

use std::{env, error::Error, io, time::Duration};

use axum::{
    Router,
    extract::FromRequestParts,
    http::{HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use tokio::net::TcpListener;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, StepError};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init(); // In a filter, keep `tower_idempotency=warn`.
    // This store loses its keys at a restart. See `examples/postgres` for a durable store.
    let idempotency = IdempotencyLayer::new(MemoryStore::new()).resumable().scope_from((), |user: User| user.name);
    // Only for handlers whose every side effect is in a `step` or a `commit`. A retry would repeat any other write.
    let app = Router::new().route("/v1/charges", post(create_charge).route_layer(idempotency.clone()));

    let signal = stop_signal()?;
    let listener = TcpListener::bind(env::args().nth(1).as_deref().unwrap_or("127.0.0.1:3000")).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    // Unlike axum alone, this also waits for handlers whose clients have disconnected.
    match idempotency.serve_until(signal, Duration::from_secs(20), server).await? {
        0 => Ok(()),
        left => Err(format!("{left} runs or store writes are unfinished").into()),
    }
}

/// Runs once for each key, and a retry gets the same response. If a run is interrupted, the retry resumes it.
async fn create_charge(user: User, attempt: Attempt, amount: String) -> Result<Response, StepError<StatusCode>> {
    let amount = attempt.decide("amount", || check(amount)).await?;
    let charge = attempt.step("charge", |key| charge_card(key, &amount)).await?;
    Ok((StatusCode::CREATED, format!("charged {amount} to {} as {charge}\n", user.name)).into_response())
}

/// Stands for your validation and pricing. An error here releases the key, so the client can correct its request.
async fn check(amount: String) -> Result<String, StatusCode> {
    if amount.len() <= 100 { Ok(amount) } else { Err(StatusCode::UNPROCESSABLE_ENTITY) }
}

/// Stands for your payment gateway. Send `key` as its idempotency key, and return an error such as 502 if it fails.
async fn charge_card(key: String, amount: &str) -> Result<String, StatusCode> {
    println!("gateway: {key} charges {amount}");
    Ok(format!("ch_{key}"))
}

/// A caller with a valid token.
#[derive(Clone, Copy)]
struct User {
    name: &'static str,
}

impl<State: Sync> FromRequestParts<State> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, StatusCode> {
        // The layer runs this extractor first, so the handler can reuse the cached user.
        let user = match head.extensions.get::<Self>() {
            Some(user) => *user,
            None => authenticate(head)?,
        };
        head.extensions.insert(user);
        // Check permissions here, because a replay skips the handler.
        Ok(user)
    }
}

/// A real service would look up the token, or verify its signature.
fn authenticate(head: &Parts) -> Result<User, StatusCode> {
    match head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes) {
        Some(b"Bearer anna") => Ok(User { name: "Anna" }),
        Some(b"Bearer bert") => Ok(User { name: "Bert" }),
        _ => Err(StatusCode::UNAUTHORIZED),
    }
}

/// Waits for Ctrl-C or SIGTERM, because platforms stop an instance with either. Both are caught from this call on.
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    use tokio::signal::unix::{SignalKind, signal};
    #[cfg(unix)]
    let mut signals = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    #[cfg(windows)]
    let mut signals = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_shutdown()?);
    Ok(async move {
        tokio::select! { _ = signals.0.recv() => {}, _ = signals.1.recv() => {} }
    })
}
