//! Exactly once, with PostgreSQL: a charge and the response to its request commit in one transaction.
//!
//! ```sh
//! createdb shop
//! DATABASE_URL=postgres://localhost/shop cargo run --example postgres --features postgres
//! # Send this twice. There is one charge, even if the server crashes in between.
//! curl -i http://127.0.0.1:3000/v1/charges -H 'Idempotency-Key: order-1' -H 'Content-Type: application/json' \
//!     -d '{"amount": 1999, "customer": "cus_7"}'
//! ```
//!
//! In an application of your own, enable the feature `signal` of tokio too, and add `serde` with `derive`.

use std::{env, error::Error, time::Duration};

use axum::{Json, Router, http::StatusCode, routing::post};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio::{net::TcpListener, signal::ctrl_c};
use tower_idempotency::{
    Checked, Fingerprinter, IdempotencyLayer, PostgresStore, PostgresTransaction, Purge, TransactionError,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL, for example to postgres://localhost/shop")?;
    let pool = PgPool::connect(&url).await?;
    sqlx::query(
        "create table if not exists charges (
            id bigint generated always as identity primary key,
            amount bigint not null,
            customer text not null
        )",
    )
    .execute(&pool)
    .await?;

    // The keys need a table in the same database.
    let store = PostgresStore::new(pool.clone());
    store.migrate().await?;
    // Deletes expired keys in the background.
    let purge = Purge::new(store.clone()).spawn();

    let idempotency = IdempotencyLayer::transactional(store)
        // Without a key there is no transaction, so the client gets 400.
        .require_key()
        // A retry is the same request even if its JSON is in another order.
        .fingerprint(Fingerprinter::new().semantic())
        // A retry waits for the first response. A crash blocks a key for 30 s at most, so 35 s are always enough.
        .wait(Duration::from_secs(35));
    let app = Router::new().route("/v1/charges", post(create_charge)).route_layer(idempotency.clone());

    let address = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on http://{}", listener.local_addr()?);
    // In a container, wait for SIGTERM too.
    let stop = async { ctrl_c().await.expect("Ctrl-C can be awaited") };
    axum::serve(listener, app).with_graceful_shutdown(stop).await?;

    // All connections are closed now. Handlers whose clients disconnected may still be running.
    let left = idempotency.drain(Duration::from_secs(10)).await;
    purge.stop().await;
    pool.close().await;
    if left > 0 {
        return Err(format!("{left} requests were interrupted, and their charges rolled back").into());
    }
    Ok(())
}

#[derive(Deserialize)]
struct NewCharge {
    /// In cents.
    amount: i64,
    customer: String,
}

#[derive(Serialize)]
struct Charge {
    id: i64,
    amount: i64,
    customer: String,
}

/// Runs once for each key. `Checked` frees the key if the JSON is invalid, so the client can correct it.
async fn create_charge(
    transaction: PostgresTransaction,
    Checked(Json(new)): Checked<Json<NewCharge>>,
) -> Result<(StatusCode, Json<Charge>), TransactionError> {
    let NewCharge { amount, customer } = new;
    let mut tx = transaction.begin().await?;
    let id = sqlx::query_scalar("insert into charges (amount, customer) values ($1, $2) returning id")
        .bind(amount)
        .bind(&customer)
        .fetch_one(&mut *tx)
        .await?;
    // Do not commit here. The layer commits the charge together with this response, and rolls it back after an error.
    Ok((StatusCode::CREATED, Json(Charge { id, amount, customer })))
}
