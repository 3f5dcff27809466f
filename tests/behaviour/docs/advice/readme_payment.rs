//! The payment that the README prints, with a crash at every point.

use std::{collections::BTreeSet, sync::Mutex};

use axum::{
    Json,
    extract::State,
    response::{IntoResponse, Response},
};
use sqlx::{PgConnection, PgPool};
use support::{charges::post_to, postgres, prelude::*, sql::SqlPool};
use tokio::task::yield_now;
use tower_idempotency::{
    PostgresStore, StepError,
    testing::crash::{self, AsyncTrial, is_final},
};
use uuid::Uuid;

/// The step keys under which the gateway has charged, with their amounts.
static CHARGES: Mutex<BTreeSet<(i64, String)>> = Mutex::new(BTreeSet::new());

/// The gateway declines this amount.
const TOO_MUCH: i64 = 1_000_000;

#[rustfmt::skip]
async fn buy(
    State(pool): State<PgPool>,
    attempt: Attempt,
    Json(show): Json<i64>,
) -> Result<Json<i64>, StepError<ApiError>> {
    let cents = attempt.decide("price", || price(&pool, show)).await?;
    // After a crash or an `Err`, the client's retry calls the gateway again, so send
    // `key` as its idempotency key. Return a decline as `Ok(None)`.
    let charge = attempt.step("charge", |key| charge_card(key, cents)).await?;
    let charge = charge.ok_or(StepError::Failed(ApiError::Declined))?;
    // This transaction commits exactly once.
    let ticket = attempt.commit("book", &pool, async |tx| book(tx, &charge).await);
    ticket.await.map(Json)
}

#[derive(Debug, thiserror::Error)]
enum ApiError {
    #[error("the card was declined")]
    Declined,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        match self {
            Self::Declined => StatusCode::PAYMENT_REQUIRED.into_response(),
            Self::Database(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}

/// Each show costs its own number, so the amount tells the charges of different tests apart.
async fn price(pool: &PgPool, show: i64) -> Result<i64, ApiError> {
    Ok(sqlx::query_scalar("select $1").bind(show).fetch_one(pool).await?)
}

async fn charge_card(key: String, cents: i64) -> Result<Option<String>, ApiError> {
    if cents == TOO_MUCH {
        return Ok(None);
    }
    yield_now().await;
    CHARGES.lock().unwrap().insert((cents, key));
    yield_now().await;
    Ok(Some(format!("charge of {cents}")))
}

async fn book(tx: &mut PgConnection, charge: &str) -> Result<i64, ApiError> {
    Ok(sqlx::query_scalar("insert into tickets (charge) values ($1) returning id").bind(charge).fetch_one(tx).await?)
}

async fn database() -> (postgres::Database, PgPool) {
    let database = postgres::schema().await;
    let pool = database.pool(2).await;
    PostgresStore::new(pool.clone()).migrate_receipts().await.unwrap();
    pool.run("create table tickets (id bigserial, charge text)").await;
    (database, pool)
}

fn send(store: impl Store, pool: PgPool, user: Uuid, show: i64) -> impl Future<Output = Answer> {
    let layer = IdempotencyLayer::new(store).resumable().store_timeout(PATIENCE);
    let layer = layer.scope(move |_| Some(user.to_string().into()));
    let app = Router::new().route("/pay", post(buy)).route_layer(layer).with_state(pool);
    post_to(&app, &[("content-type", "application/json")], &show.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_point_leaves_one_charge_and_one_ticket() {
    let (database, pool) = database().await;
    let mut shows = 0..;
    let report = crash::test_async(async |process| {
        let show = shows.next().unwrap();
        let user = Uuid::new_v4();
        let url = database.url().to_owned();
        let send = move || {
            let pool = PgPool::connect_lazy(&url).unwrap();
            let store = process.watch(PostgresStore::new(pool.clone()));
            send(store, pool, user, show).map(|answer| is_final(answer.status))
        };
        let pool = pool.clone();
        AsyncTrial::new(send, async move || {
            let tickets = pool.number(&format!("select count(*) from tickets where charge = 'charge of {show}'")).await;
            let charges = CHARGES.lock().unwrap().iter().filter(|(cents, _)| *cents == show).count();
            assert_eq!((charges, tickets), (1, 1));
        })
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decline_is_replayed_and_books_nothing() {
    let (_database, pool) = database().await;
    let store = PostgresStore::new(pool.clone());
    let (first, _) = twice(|| send(store.clone(), pool.clone(), Uuid::nil(), TOO_MUCH)).await;
    assert_eq!((first.status.as_u16(), pool.number("select count(*) from tickets").await), (402, 0));
}
