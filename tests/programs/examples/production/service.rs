// The service that exists before the layer is added. It begins with the blocks of `docs/sqlx.md`.

use tokio::time::timeout;

async fn timed<T>(call: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    timeout(Duration::from_secs(20), call).await.map_err(std::io::Error::from)?
}

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Executor, Row};

fn pool(options: PgConnectOptions) -> PgPool {
    const LIMIT: &str = r"select set_config('lock_timeout', '15s', false)
        where current_setting('lock_timeout') = '0'";
    const IS_IDLE: &str = r"select transaction_timestamp() = statement_timestamp()";
    PgPoolOptions::new()
        .acquire_timeout(Duration::from_secs(5))
        .after_connect(|it, _| Box::pin(async { it.execute(LIMIT).await.map(drop) }))
        .after_release(|it, _| {
            // With `sqlx::query`, the times would differ outside a transaction too.
            let is_idle = timed(it.fetch_one(IS_IDLE));
            Box::pin(async { is_idle.await?.try_get(0) })
        })
        .connect_lazy_with(options)
}

use std::fmt::Display;

/// A 503 releases the key, so a retry runs the handler again.
fn unavailable(error: impl Display) -> (StatusCode, &'static str) {
    tracing::warn!(%error, "a query failed");
    let text = "The database is unavailable. Retry with the same key.\n";
    (StatusCode::SERVICE_UNAVAILABLE, text)
}

/// A 500 is stored, so no retry repeats a commit that may have succeeded.
fn outcome_unknown(error: sqlx::Error) -> (StatusCode, &'static str) {
    tracing::error!(%error, "a commit failed, so its note may or may not exist");
    let text = "The note may have been created. Do not repeat it with a new key.\n";
    (StatusCode::INTERNAL_SERVER_ERROR, text)
}

use axum::extract::State;

const INSERT_NOTE: &str = r"insert into notes (user_id, text) values ($1, $2)";

async fn create_note(
    State(pool): State<PgPool>,
    user: User,
    text: String,
) -> Result<StatusCode, (StatusCode, &'static str)> {
    let insert = sqlx::query(INSERT_NOTE).bind(user.id).bind(text.as_bytes());
    let mut tx = timed(pool.begin()).await.map_err(unavailable)?; // 503
    timed(insert.execute(&mut *tx)).await.map_err(unavailable)?; // 503
    timed(tx.commit()).await.map_err(outcome_unknown)?; // 500
    Ok(StatusCode::CREATED)
}

// The reader's own parts, as in `examples/production.rs`.

use std::{env, time::Duration};

use anyhow::Context;
use axum::{Router, http::StatusCode, routing::post};
use tokio::{net::TcpListener, signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let listener = TcpListener::bind(env::args().nth(1).context("pass an address")?).await?;
    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    let shutdown_signal = async || _ = terminate.recv().await;
    let keys = env::var("IDEMPOTENCY_ENCRYPTION_KEYS")?;
    run(listener, env::var("DATABASE_URL")?, keys, shutdown_signal).await
}

use axum::{extract::FromRequestParts, http::request::Parts, response::Response};
use sqlx::PgPool;

#[derive(Clone)]
struct User {
    id: i64,
}

impl FromRequestParts<PgPool> for User {
    type Rejection = Response;

    async fn from_request_parts(
        head: &mut Parts,
        pool: &PgPool, // The layer passes the first argument of `scope_from`.
    ) -> Result<Self, Response> {
        // The layer runs this extractor first, and the handler reuses its lookup.
        let user = match head.extensions.get::<Self>() {
            Some(user) => user.clone(),
            None => authenticate(head, pool).await?,
        };
        head.extensions.insert(user.clone());
        // Check permissions here, because a replay skips the handler.
        Ok(user)
    }
}

async fn log_in() -> &'static str {
    "welcome"
}

async fn app_state(database_url: &str) -> anyhow::Result<PgPool> {
    let options = database_url.parse()?;
    migrate(&options).await.context("cannot create the tables")?;
    Ok(pool(options))
}

use axum::{http::header, response::IntoResponse};
use sha2::{Digest, Sha256};
use sqlx::{ConnectOptions, Connection};

/// Without the lock, `if not exists` can fail when two instances start together.
const SCHEMA: &str = r"
    set local lock_timeout = 0;
    select pg_advisory_xact_lock(hashtext('billing schema'));
    create table if not exists users (
        id bigserial primary key,
        token_hash bytea not null unique
    );
    create table if not exists notes (
        user_id bigint not null references users,
        text bytea not null
    )";
const FIND_USER: &str = r"select id from users where token_hash = $1";

async fn migrate(options: &PgConnectOptions) -> sqlx::Result<()> {
    let mut connection = options.connect().await?;
    connection.execute(SCHEMA).await?;
    connection.close().await
}

async fn authenticate(head: &Parts, pool: &PgPool) -> Result<User, Response> {
    let credentials = head.headers.get(header::AUTHORIZATION);
    let token = credentials.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let hash = Sha256::digest(token.ok_or_else(unauthorized)?).to_vec();
    let id = timed(sqlx::query_scalar(FIND_USER).bind(hash).fetch_optional(pool)).await;
    let id = id.map_err(|error| unavailable(error).into_response())?;
    id.map(|id| User { id }).ok_or_else(unauthorized)
}

fn unauthorized() -> Response {
    let headers = [(header::WWW_AUTHENTICATE, "Bearer")];
    (StatusCode::UNAUTHORIZED, headers, "Send a valid bearer token.\n").into_response()
}
