//! The production example of the README, as a program. A test compares the two texts.

use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, extract::FromRequestParts, routing::post};
use sqlx::{PgPool, query, query_scalar};
use tower_idempotency::{Attempt, IdempotencyLayer, Outcome};
use tower_idempotency::{PostgresStore, PostgresTransaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // Prints the layer's warnings.
    let options = PostgresStore::options(&std::env::var("DATABASE_URL")?)?;
    let pool = PgPool::connect_with(options).await?;
    let store = PostgresStore::new(pool.clone());
    store.migrate().await?; // Creates the table for the keys.
    let layer = IdempotencyLayer::transactional(store)
        .recommended()
        .require_key()
        .scope_from(pool.clone(), |User(id)| id); // Each user has their own keys.
    let app = Router::new().route("/v1/charges", post(pay)).route_layer(layer);

    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app.with_state(pool)).await?)
}

async fn pay(
    User(user): User,
    attempt: Attempt,
    transaction: PostgresTransaction,
    Json(cents): Json<u32>,
) -> Result<Response, AnyError> {
    // If an earlier attempt has finished this step, this returns its result.
    let charge = attempt.step("charge", |key| charge_card(key, cents)).await?;
    let Some(charge) = charge else {
        // `Outcome::Done` makes this error final. It would also commit any writes.
        let declined = (StatusCode::PAYMENT_REQUIRED, Outcome::Done, "declined");
        return Ok(declined.into_response());
    };
    let mut tx = transaction.begin().await?;
    let insert = query("insert into payments values ($1, $2, $3)");
    insert.bind(&charge).bind(user).bind(i64::from(cents)).execute(&mut *tx).await?;
    // The layer commits the row together with this response.
    Ok((StatusCode::CREATED, charge).into_response())
}

/// Stands for your payment gateway. Send `key` as its idempotency key. Return `None`
/// if the card is declined, and `Err` if you do not know what happened.
async fn charge_card(key: String, cents: u32) -> std::io::Result<Option<String>> {
    println!("gateway: {key} charges {cents} cents");
    Ok((cents <= 100_000).then(|| format!("ch_{key}")))
}

/// A caller with a valid token.
struct User(i64);

impl FromRequestParts<PgPool> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(
        head: &mut Parts,
        pool: &PgPool,
    ) -> Result<Self, StatusCode> {
        let value = head.headers.get("authorization");
        let token =
            value.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let sql = "select user_id from tokens where token = $1 and expires > now()";
        let user = query_scalar(sql).bind(token).fetch_optional(pool).await;
        let user = user.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        user.map(User).ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// Turns every unexpected error into a 500.
struct AnyError(String);

impl<E: std::error::Error> From<E> for AnyError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

impl IntoResponse for AnyError {
    fn into_response(self) -> Response {
        eprintln!("error: {}", self.0);
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}
