//! The production setup: an ordinary handler behind the middleware, on PostgreSQL. `docs/production.md` explains it.
//!
//! ```sh
//! createdb billing
//! export DATABASE_URL=postgres:///billing
//! # Generate this once. Every instance and every restart needs the same value.
//! export IDEMPOTENCY_ENCRYPTION_KEYS="1:$(openssl rand -hex 32)"
//! # For a second instance, repeat this line with another port.
//! cargo run --example production --features postgres,encryption -- 127.0.0.1:3000
//! ```
//!
//! In another terminal, add a user. The three requests then get 201, its replay, and 400 for reusing the key.
//!
//! ```sh
//! TOKEN=$(openssl rand -hex 32)
//! psql billing -c "insert into users (token_hash) values (sha256('$TOKEN'))"
//! curl -i 127.0.0.1:3000/v1/charges -H "Authorization: Bearer $TOKEN" -H 'Idempotency-Key: k1' --json '{"amount":500}'
//! curl -i 127.0.0.1:3000/v1/charges -H "Authorization: Bearer $TOKEN" -H 'Idempotency-Key: k1' --json '{"amount":500}'
//! curl -i 127.0.0.1:3000/v1/charges -H "Authorization: Bearer $TOKEN" -H 'Idempotency-Key: k1' --json '{"amount":900}'
//! psql billing -c "select * from charges"
//! ```
//!
//! If the database fails during a commit, the key keeps a 500, and only the table shows whether its charge exists.
//! If the process is killed after a commit, but before the response is stored, a retry inserts a second row. The
//! example `tickets` rules that out too. The shutdown uses Unix signals.

use std::{env, num::NonZeroU32, time::Duration};

use anyhow::{Context, ensure};
use axum::{
    Json, Router,
    extract::{FromRequestParts, State},
    http::{Method, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use serde_json::json;
use sha2::{Digest, Sha256};
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tower_http::timeout::TimeoutLayer;
use tower_idempotency::{Attempt, EncryptedStore, EncryptionKeys, IdempotencyLayer, PostgresStore, Store};

/// Without the lock, `if not exists` can fail when two instances start together. `idempotency_key` has no unique index,
/// so that a second run of the handler would show as a second row.
const SCHEMA: &str = r"
    select pg_advisory_xact_lock(hashtext('billing schema'));
    create table if not exists users (id bigserial primary key, token_hash bytea not null unique);
    create table if not exists charges (
        id bigserial primary key,
        user_id bigint not null references users,
        idempotency_key text not null,
        amount bigint not null
    )";
const FIND_USER: &str = r"select id from users where token_hash = $1";
const INSERT_CHARGE: &str = r"insert into charges (user_id, idempotency_key, amount) values ($1, $2, $3) returning id";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = variable("DATABASE_URL")?;
    let keys = variable("IDEMPOTENCY_ENCRYPTION_KEYS")?;
    let keys = keys.parse().context("cannot use IDEMPOTENCY_ENCRYPTION_KEYS")?;
    let store = PostgresStore::connect(&url).await.context("cannot use DATABASE_URL")?;
    store.migrate().await?; // Creates the table `idempotency_keys`.
    let layer = idempotency(store, keys);

    // By default, each request would wait 30 s for a database that is down.
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(5));
    let pool = pool.connect_lazy_with(PostgresStore::options(&url)?);
    sqlx::raw_sql(SCHEMA).execute(&pool).await.context("cannot create the tables")?;

    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".into());
    let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    };
    println!("listening on http://{}", listener.local_addr()?);
    axum::serve(listener, app(layer.clone(), pool)).with_graceful_shutdown(stop).await?;
    let left = layer.drain(Duration::from_secs(20)).await;
    ensure!(left == 0, "{left} requests were interrupted");
    Ok(())
}

/// Drops the original error, which can quote the secret value.
fn variable(name: &str) -> anyhow::Result<String> {
    env::var(name).ok().with_context(|| format!("the environment variable {name} is not set, or is not UTF-8"))
}

type Idempotency<S> = IdempotencyLayer<EncryptedStore<S>>;

fn idempotency<S: Store>(store: S, keys: EncryptionKeys) -> Idempotency<S> {
    IdempotencyLayer::new(EncryptedStore::new(store, keys))
        .recommended()
        .keyed_fingerprint()
        .require_key()
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
        .lease(Duration::from_secs(180)) // Outlasts a database failover.
        .wait(Duration::from_secs(25))
}

fn app(layer: Idempotency<impl Store>, pool: PgPool) -> Router {
    let users = layer.scope_from(pool.clone(), |it: User| format!("user/{}", it.id));
    let timeout = Duration::from_secs(30);
    Router::new()
        .route("/v1/charges", post(create_charge))
        .route_layer(users)
        // Add compression, decompression, authentication and rate limits here.
        .layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, timeout))
        // Add CORS, catch-panic and tracing here.
        .with_state(pool)
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Charge {
    /// In cents.
    amount: NonZeroU32,
}

/// The transaction makes the commit the only call whose failure leaves the outcome unknown.
async fn create_charge(
    State(pool): State<PgPool>,
    user: User,
    attempt: Attempt,
    Json(charge): Json<Charge>,
) -> Result<impl IntoResponse, (StatusCode, &'static str)> {
    let amount = i64::from(charge.amount.get());
    let key = attempt.key().as_str();
    let insert = sqlx::query_scalar(INSERT_CHARGE).bind(user.id).bind(key).bind(amount);
    let mut tx = pool.begin().await.map_err(unavailable)?; // 503
    let id: i64 = insert.fetch_one(&mut *tx).await.map_err(unavailable)?; // 503
    tx.commit().await.map_err(|error| outcome_unknown(error, id))?; // 500
    Ok((StatusCode::CREATED, Json(json!({ "id": id, "amount": amount }))))
}

/// A 503 releases the key, so it is right only while nothing can have been committed.
fn unavailable(error: sqlx::Error) -> (StatusCode, &'static str) {
    tracing::warn!(%error, "a query failed");
    (StatusCode::SERVICE_UNAVAILABLE, "The database is unavailable. Retry with the same key.\n")
}

/// A 500 is stored, so no retry repeats a commit that may have succeeded.
fn outcome_unknown(error: sqlx::Error, charge_id: i64) -> (StatusCode, &'static str) {
    tracing::error!(%error, charge_id, "a commit failed, so its charge may or may not exist");
    (StatusCode::INTERNAL_SERVER_ERROR, "The charge may have been created. Do not repeat it with a new key.\n")
}

struct User {
    id: i64,
}

impl FromRequestParts<PgPool> for User {
    type Rejection = Response;

    async fn from_request_parts(head: &mut Parts, pool: &PgPool) -> Result<Self, Response> {
        let credentials = head.headers.get(header::AUTHORIZATION);
        let token = credentials.and_then(|value| value.as_bytes().strip_prefix(b"Bearer ")).ok_or_else(unauthorized)?;
        let find = sqlx::query_scalar(FIND_USER).bind(Sha256::digest(token).to_vec());
        let id = find.fetch_optional(pool).await.map_err(|error| unavailable(error).into_response())?;
        id.map(|id| Self { id }).ok_or_else(unauthorized)
    }
}

fn unauthorized() -> Response {
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], "Send a valid bearer token.\n").into_response()
}
