//! A service on axum and sqlx 0.8, protected as `examples/recipes/wallet.rs` says.

mod gateway;
pub mod payments;
mod payouts;
mod runbook;
mod shop;

use std::error::Error;

use axum::{
    Json, Router,
    body::{Body, to_bytes},
    extract::{FromRequestParts, Request, State},
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use serde_json::json;
use sqlx_0_8 as sqlx;
use uuid::Uuid;

use self::gateway::{Charge, Gateway};

include!("../../../examples/recipes/wallet.rs");
include!("existing/service.rs");
include!("existing/shared.rs");

impl FromRequestParts<AppState> for User {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, _: &AppState) -> Result<Self, ApiError> {
        Ok(Self { id: head.extensions.get().copied().unwrap_or(1) })
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        match self {
            Self::LowBalance => StatusCode::UNPROCESSABLE_ENTITY.into_response(),
            Self::Forbidden => (StatusCode::UNPROCESSABLE_ENTITY, tower_idempotency::Outcome::Done, "").into_response(),
            Self::BadRequest(text) => (StatusCode::BAD_REQUEST, text).into_response(),
            Self::Gateway(503, text) => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
            Self::Gateway(_, text) => (StatusCode::BAD_GATEWAY, text).into_response(),
            Self::Timeout => StatusCode::BAD_GATEWAY.into_response(),
            Self::Database(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

async fn start(state: AppState, database_url: String) -> Result<Router, Box<dyn Error>> {
    let store = PostgresStore::connect(&database_url).await?;
    store.migrate_receipts().await?;
    let idempotency = layer(&state, store);
    Ok(app(state, idempotency))
}

fn request(path: &str, key: Option<&str>, body: &str) -> Request {
    let mut request = Request::post(path).header("content-type", "application/json");
    if let Some(key) = key {
        request = request.header("idempotency-key", key);
    }
    request.body(Body::from(body.to_owned())).unwrap()
}

fn payment_request(key: &str) -> Request {
    request("/payments", Some(key), payments::VALID)
}

/// The page's transaction, as a recipe that meets a takeover and an interruption.
pub async fn run_transfer(attempt: Attempt, pool: PgPool, cents: i64) -> Result<i64, ApiError> {
    let state = AppState { pool, gateway: Gateway::default() };
    Ok(create_transfer(User { id: 1 }, attempt, State(state), Json(cents)).await?.0.0)
}

/// Sends what the page describes: a refusal, a retry, a reused key, requests without a key, and a final refusal.
pub async fn check(url: &str) -> Result<(), Box<dyn Error>> {
    use tower::ServiceExt;

    let pool = PgPool::connect(url).await?;
    sqlx::raw_sql("delete from charges").execute(&pool).await?;
    let app = start(AppState { pool: pool.clone(), gateway: Gateway::default() }, url.into()).await?;
    let cases = [
        ("idempotency-key", 5000, (422, false, 0)),
        ("idempotency-key", 100, (200, false, 1)),
        ("idempotency-key", 100, (200, true, 1)),
        ("idempotency-key", 200, (400, false, 1)),
        ("other", 100, (200, false, 2)),
        ("other", 100, (200, false, 3)),
        ("x-idempotency-key", -1, (422, false, 3)),
        ("x-idempotency-key", -1, (422, true, 3)),
    ];
    for (header, cents, expected) in cases {
        let request = Request::post("/transfers").header(header, header).header("content-type", "application/json");
        let (head, body) = app.clone().oneshot(request.body(Body::from(cents.to_string()))?).await?.into_parts();
        let rows: i64 = sqlx::query_scalar("select count(*) from charges").fetch_one(&pool).await?;
        assert_eq!((head.status.as_u16(), head.headers.contains_key("idempotent-replayed"), rows), expected);
        let body: serde_json::Value = serde_json::from_slice(&to_bytes(body, 1000).await?).unwrap_or_default();
        assert_eq!([body["error"].is_string(), body["code"] == "key-reused"], [head.status == 400; 2]);
    }
    Ok(())
}
