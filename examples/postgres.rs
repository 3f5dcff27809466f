//! A payments API for production: a user's card is charged in a step, and the booking commits with the response.
//!
//! ```sh
//! createdb shop
//! DATABASE_URL=postgres:///shop cargo run --example postgres --features postgres
//! psql shop -c "insert into tokens values ('anna', 1, now() + '1 day')"
//! # Send this twice. There is one charge, even if the server crashes in between.
//! curl -i http://127.0.0.1:3000/v1/charges -H 'Authorization: Bearer anna' -H 'Idempotency-Key: order-1' --json 1999
//! ```
//!
//! In an application of your own, add `tracing-subscriber`, and enable the feature `signal` of tokio.

use std::{env, error::Error, io, time::Duration};

use axum::{
    Json, Router,
    extract::FromRequestParts,
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use sqlx::{PgPool, query, query_scalar, raw_sql};
use tokio::net::TcpListener;
use tower_idempotency::{Attempt, IdempotencyLayer, Outcome, PostgresStore, PostgresTransaction};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const TABLES: &str = "
    create table if not exists tokens (token text primary key, user_id bigint not null, expires timestamptz not null);
    create table if not exists payments (id text primary key, user_id bigint not null, cents bigint not null)";

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL, for example to postgres:///shop")?;
    let pool = PgPool::connect_with(PostgresStore::options(&url)?).await?;
    raw_sql(TABLES).execute(&pool).await?;
    PostgresStore::new(pool.clone()).migrate().await?;
    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    serve(&address, Router::new().route("/v1/charges", post(pay)), pool).await
}

async fn serve(address: &str, routes: Router<PgPool>, pool: PgPool) -> Result<()> {
    tracing_subscriber::fmt().init(); // Prints the layer's warnings.
    let store = PostgresStore::new(pool.clone());
    store.check().await?; // Names a missing table or right.
    let idempotency = IdempotencyLayer::transactional(store)
        .recommended()
        .require_key()
        .scope_from(pool.clone(), |user: User| user.id);
    let app = routes.route_layer(idempotency.clone()).with_state(pool);

    let (listener, stop) = (TcpListener::bind(address).await?, stop_signal()?);
    println!("listening on http://{}", listener.local_addr()?);
    axum::serve(listener, app).with_graceful_shutdown(stop).await?;

    // Handlers whose client has disconnected may still be running.
    match idempotency.drain(Duration::from_secs(20)).await {
        0 => Ok(()),
        left => Err(format!("{left} requests were interrupted").into()),
    }
}

/// Waits for Ctrl-C, or for the SIGTERM that a container gets.
#[cfg(unix)]
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Waits for Ctrl-C.
#[cfg(not(unix))]
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    Ok(async { tokio::signal::ctrl_c().await.expect("Ctrl-C can be awaited") })
}

/// Charges and books once for each key. After a crash or a 500, the retry skips the step if it has finished.
async fn pay(
    user: User,
    attempt: Attempt,
    transaction: PostgresTransaction,
    Json(cents): Json<u32>,
) -> Result<Response, AnyError> {
    let Some(charge) = attempt.step("charge", |key| charge_card(key, cents)).await? else {
        return Ok((StatusCode::PAYMENT_REQUIRED, Outcome::Done, "declined").into_response());
    };
    let mut tx = transaction.begin().await?;
    let insert = query("insert into payments values ($1, $2, $3)").bind(&charge).bind(user.id).bind(i64::from(cents));
    insert.execute(&mut *tx).await?;
    // Do not commit here. The layer commits the row together with this response, and rolls it back after an error.
    Ok((StatusCode::CREATED, charge).into_response())
}

/// Stands for your gateway. Send `key` as its idempotency key. Return `None` for a decline, and `Err` if unsure.
async fn charge_card(key: String, cents: u32) -> io::Result<Option<String>> {
    println!("gateway: {key} charges {cents} cents");
    Ok((cents <= 100_000).then(|| format!("ch_{key}")))
}

/// A caller with a valid token.
struct User {
    id: i64,
}

impl FromRequestParts<PgPool> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, pool: &PgPool) -> Result<Self, StatusCode> {
        let value = head.headers.get(header::AUTHORIZATION);
        let token = value.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let find = query_scalar("select user_id from tokens where token = $1 and expires > now()").bind(token);
        // A 503 says that nothing was done. A 500 before the first step would be stored.
        let id = find.fetch_optional(pool).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        id.map(|id| Self { id }).ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// Turns every unexpected error into a 500.
struct AnyError(String);

impl<E: Error> From<E> for AnyError {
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
