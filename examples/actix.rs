//! A payments API with actix-web and PostgreSQL: a user's card is charged in a step, and booked in a commit.
//!
//! ```sh
//! createdb shop
//! DATABASE_URL=postgres:///shop cargo run --example actix --features actix-web,postgres
//! psql shop -c "insert into tokens values ('anna', 1, now() + '1 day')"
//! # Send this twice. There is one charge and one booking, even if the server crashes in between.
//! curl -i http://127.0.0.1:3000/v1/charges -H 'Authorization: Bearer anna' -H 'Idempotency-Key: order-1' --json 1999
//! ```
//!
//! In your own application, add `futures-util`, `serde` and `tracing-subscriber`, and enable tokio's `signal` feature.

use std::{env, fmt::Display, io, sync::mpsc, time::Duration};

use actix_web::{
    App, Error, FromRequest, HttpMessage, HttpRequest, HttpResponse, HttpServer,
    dev::Payload,
    error::{ErrorInternalServerError, ErrorServiceUnavailable, ErrorUnauthorized},
    http::header,
    web::{self, Data, Json},
};
use futures_util::future::{FutureExt, LocalBoxFuture};
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgPool, postgres::PgPoolOptions, query_scalar, raw_sql};
use tokio::signal;
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore, RunToEndLayer};

// An instance opens at most 26 connections: four in the pool of each of four workers, four in the store's pool, and six
// of the store's own. Keep the sum over all instances below the server's `max_connections`, which is 100 by default.
const WORKERS: usize = 4;
const POOL_SIZE: u32 = 4;

const TABLES: &str = "
    create table if not exists tokens (token text primary key, user_id bigint not null, expires timestamptz not null);
    create table if not exists bookings (
        id bigint generated always as identity primary key,
        charge text not null,
        user_id bigint not null,
        cents bigint not null
    )";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // In a filter, keep `tower_idempotency=warn`.
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL, for example to postgres:///shop")?;
    let pool = PgPoolOptions::new().max_connections(POOL_SIZE).connect_with(PostgresStore::options(&url)?).await?;
    raw_sql(TABLES).execute(&pool).await?;
    let options = pool.connect_options();
    let store = PostgresStore::new(pool.clone());
    store.migrate_receipts().await?;

    // One layer for all workers.
    let idempotency = IdempotencyLayer::new(store)
        .resumable()
        .require_key()
        .actix_scope_from(|user: User| user.id)
        .actix_recover_from("payment", async move |attempt, payment| fulfil(attempt, &pool, payment).await);
    let layer = idempotency.clone();
    let server = HttpServer::new(move || {
        // A sqlx connection stalls if the worker that opened it is blocked, so each worker has its own pool.
        let pool = PgPoolOptions::new().max_connections(POOL_SIZE).connect_lazy_with((*options).clone());
        App::new()
            .app_data(Data::new(pool))
            // Only for handlers whose every side effect is in a `step` or a `commit`. A retry repeats any other write.
            .service(web::resource("/v1/charges").post(pay).wrap(layer.clone()))
            // Add your other middleware here, but any timeout after `RunToEndLayer`.
            .wrap(RunToEndLayer)
    });
    // By default, each core would get a worker, and so a pool.
    let server = server.workers(WORKERS);

    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    let (report, unfinished) = mpsc::channel();
    let server = server.shutdown_signal(async move {
        tokio::select! { _ = terminate.recv() => {}, _ = signal::ctrl_c() => {} }
        // The server stops after this, and would drop the handlers whose client has disconnected.
        let drained = idempotency.actix_shutdown(Duration::from_secs(20));
        println!("stopping");
        let left = drained.await;
        println!("{left} requests are still running");
        let _ = report.send(left);
    });
    let server = server.bind(env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned()))?;
    println!("listening on http://{}", server.addrs()[0]);
    server.shutdown_timeout(5).run().await?;
    match unfinished.try_recv() {
        Ok(1..) => Err("runs or store writes are unfinished".into()),
        _ => Ok(()),
    }
}

/// The decision. It holds everything that the recovery needs, because requests are not stored.
#[derive(Serialize, Deserialize)]
struct Payment {
    user: i64,
    cents: u32,
}

async fn pay(user: User, attempt: Attempt, pool: Data<PgPool>, Json(cents): Json<u32>) -> Result<HttpResponse, Error> {
    // This is the place to read prices and to check the request.
    let payment = attempt.decide("payment", async || Ok::<_, Error>(Payment { user: user.id, cents })).await;
    fulfil(attempt, &pool, payment.map_err(internal)?).await
}

/// Charges and books once for each key. After a crash or an error, a retry or the recovery skips what has finished.
async fn fulfil(attempt: Attempt, pool: &PgPool, payment: Payment) -> Result<HttpResponse, Error> {
    let Some(charge) = attempt.step("charge", |key| charge_card(key, payment.cents)).await.map_err(internal)? else {
        return Ok(HttpResponse::PaymentRequired().body("declined"));
    };
    let id = attempt.commit("book", pool, async |tx| book(tx, &payment, &charge).await).await.map_err(internal)?;
    Ok(HttpResponse::Created().body(format!("booking {id}")))
}

async fn book(tx: &mut PgConnection, payment: &Payment, charge: &str) -> sqlx::Result<i64> {
    let insert = query_scalar("insert into bookings (charge, user_id, cents) values ($1, $2, $3) returning id");
    insert.bind(charge).bind(payment.user).bind(i64::from(payment.cents)).fetch_one(tx).await
}

/// Stands for your payment gateway. Send `key` as its idempotency key. Return `None` for a decline, and `Err` if the
/// outcome is unknown.
async fn charge_card(key: String, cents: u32) -> io::Result<Option<String>> {
    println!("gateway: {key} charges {cents} cents");
    Ok((cents <= 100_000).then(|| format!("ch_{key}")))
}

/// Turns an unexpected error into a 500.
fn internal(error: impl Display) -> Error {
    eprintln!("error: {error}");
    ErrorInternalServerError("internal error")
}

/// A caller with a valid token.
#[derive(Clone, Copy)]
struct User {
    id: i64,
}

impl FromRequest for User {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        let request = request.clone();
        async move {
            // The layer runs this extractor first, so the handler can reuse the cached user.
            let cached = request.extensions().get::<Self>().copied();
            let user = match cached {
                Some(user) => user,
                None => authenticate(&request).await?,
            };
            request.extensions_mut().insert(user);
            // Check permissions here, because a replay skips the handler.
            Ok(user)
        }
        .boxed_local()
    }
}

async fn authenticate(request: &HttpRequest) -> Result<User, Error> {
    let pool = Data::<PgPool>::extract(request).await?;
    let value = request.headers().get(header::AUTHORIZATION);
    let token = value.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let find = query_scalar("select user_id from tokens where token = $1 and expires > now()").bind(token);
    let id = find.fetch_optional(&**pool).await.map_err(|_| ErrorServiceUnavailable("try again"))?;
    Ok(User { id: id.ok_or_else(|| ErrorUnauthorized("unknown token"))? })
}
