//! The production example of the README, as a program. A test compares the two texts.

use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, extract::FromRequestParts, routing::post};
use sqlx::{PgPool, query, query_scalar};
use tower_idempotency::{Attempt, IdempotencyLayer, Outcome, PostgresStore, PostgresTransaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // Prints the layer's warnings.
    let pool = PgPool::connect_with(PostgresStore::options(&std::env::var("DATABASE_URL")?)?).await?;
    let store = PostgresStore::new(pool.clone());
    store.migrate().await?; // Creates the table for the keys.
    let layer = IdempotencyLayer::transactional(store).recommended().require_key();
    let layer = layer.scope_from(pool.clone(), |User(id)| id); // Each user has their own keys, whatever the token.
    let app = Router::new().route("/v1/charges", post(pay)).route_layer(layer).with_state(pool);
    let listener = tokio::net::TcpListener::bind(std::env::args().nth(1).unwrap_or("127.0.0.1:3000".into())).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app).await?)
}

async fn pay(User(user): User, attempt: Attempt, db: PostgresTransaction, Json(cents): Json<u32>) -> Reply {
    let Some(charge) = attempt.step("charge", |key| charge_card(key, cents)).await? else {
        return Ok((StatusCode::PAYMENT_REQUIRED, Outcome::Done, "declined").into_response()); // This is final.
    };
    let mut tx = db.begin().await?;
    let insert = query("insert into payments values ($1, $2, $3)").bind(&charge).bind(user).bind(i64::from(cents));
    insert.execute(&mut *tx).await?;
    Ok((StatusCode::CREATED, charge).into_response()) // The layer commits the row together with this response.
}

/// Stands for your gateway. Send `key` as its idempotency key. Return `None` for a decline, and `Err` if unsure.
async fn charge_card(key: String, cents: u32) -> std::io::Result<Option<String>> {
    println!("gateway: {key} charges {cents} cents");
    Ok((cents <= 100_000).then(|| format!("ch_{key}")))
}

struct User(i64);
impl FromRequestParts<PgPool> for User {
    type Rejection = StatusCode;
    async fn from_request_parts(head: &mut Parts, pool: &PgPool) -> Result<Self, StatusCode> {
        let token = head.headers.get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let find = query_scalar("select user_id from tokens where token = $1 and expires > now()").bind(token);
        let user = find.fetch_optional(pool).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        user.map(User).ok_or(StatusCode::UNAUTHORIZED)
    }
}

type Reply = Result<Response, AnyError>;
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
