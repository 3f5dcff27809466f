//! Finishes orders that were started with the `transaction` helper of 0.1.6, which had a fixed name.

use axum::{
    Json, Router,
    extract::State,
    routing::{MethodRouter, post},
};
use serde::{Serialize, de::DeserializeOwned};
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore};

use super::{
    ApiError, AppState, Order, PgConnection, PgPool, User, credit_wallet, debit_wallet,
    gateway::Fault,
    move_money, new_customer,
    payouts::payout_request,
    shop::{Reply, Shop},
    sqlx, transaction, transfer,
};

pub(super) async fn check(shop: impl AsyncFn() -> Shop) {
    a_commit_of_the_old_helper_is_not_repeated_under_the_new_helper(shop().await).await;
    an_order_of_the_old_helper_makes_its_second_transaction_under_a_new_name(shop().await).await;
    an_order_that_has_called_the_old_helper_twice_stays_blocked(shop().await).await;
}

async fn a_commit_of_the_old_helper_is_not_repeated_under_the_new_helper(shop: Shop) {
    let old = serve(&shop, "/transfers", post(old_interrupted_transfer)).await;
    assert_eq!((Reply::of(old, "/transfers", Some("k"), "100").await.status, shop.count("charges").await), (502, 1));
    let retry = shop.send("/transfers", Some("k"), "100").await;
    assert_eq!((retry.status, retry.is_replay, shop.count("charges").await), (200, false, 1));
    assert_eq!(shop.count(&format!("charges where id = {}", retry.body)).await, 1);
}

async fn an_order_of_the_old_helper_makes_its_second_transaction_under_a_new_name(shop: Shop) {
    let customer = new_customer(&shop.pool).await;
    assert_eq!(pay_out(&shop, post(old_payout), Fault::Down, customer).await, (503, (0, 0)));
    assert_eq!(pay_out(&shop, post(new_payout), Fault::Blocked, customer).await, (400, (100, 0)));
}

/// Two calls with one name void the saved result, so an operator has to settle such a key.
async fn an_order_that_has_called_the_old_helper_twice_stays_blocked(shop: Shop) {
    let customer = new_customer(&shop.pool).await;
    for handler in [post(old_payout), post(new_payout)] {
        assert_eq!(pay_out(&shop, handler, Fault::Blocked, customer).await, (500, (0, 0)));
    }
    assert_eq!(shop.count("payouts").await, 1);
}

/// Returns the status of a payout, the customer's balance, and the cents sent.
async fn pay_out(shop: &Shop, handler: MethodRouter<AppState>, fault: Fault, customer: i64) -> (u16, (i64, i64)) {
    shop.gateway.ledger().fault = Some(fault);
    let reply = Reply::to(serve(shop, "/payouts", handler).await, payout_request(customer, Some("k"))).await;
    (reply.status, shop.books(customer).await)
}

async fn serve(shop: &Shop, path: &str, handler: MethodRouter<AppState>) -> Router {
    let state = AppState { pool: shop.pool.clone(), gateway: shop.gateway.clone() };
    let layer = IdempotencyLayer::new(PostgresStore::connect(&shop.url).await.unwrap()).resumable();
    let layer = layer.scope_from(state.clone(), |user: User| user.id);
    Router::new().route(path, handler).route_layer(layer).with_state(state)
}

async fn old_transaction<T: Serialize + DeserializeOwned>(
    attempt: &Attempt,
    pool: &PgPool,
    work: impl AsyncFnOnce(&mut PgConnection) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let committed = attempt.commit_once("transaction", async |receipt| {
        let mut tx = pool.begin().await?;
        let value = work(&mut tx).await?;
        let insert = receipt.statement(&value);
        sqlx::query(&insert.sql).bind(insert.parameter).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(value)
    });
    Ok(committed.await?)
}

async fn old_interrupted_transfer(
    user: User,
    attempt: Attempt,
    State(state): State<AppState>,
    Json(cents): Json<i64>,
) -> Result<(), ApiError> {
    let work = async |tx: &mut _| move_money(tx, &user, cents).await;
    old_transaction(&attempt, &state.pool, work).await?;
    Err(ApiError::Timeout)
}

async fn old_payout(
    user: User,
    attempt: Attempt,
    State(state): State<AppState>,
    Json(order): Json<Order>,
) -> Result<(), ApiError> {
    let debit = async |tx: &mut _| debit_wallet(tx, user.id, order.cents).await;
    let reference = old_transaction(&attempt, &state.pool, debit).await?;
    let sent = attempt.step("send", |_| transfer(&state.gateway, &reference, &order)).await?;
    if sent.is_err() {
        old_transaction(&attempt, &state.pool, async |tx: &mut _| credit_wallet(tx, &reference).await).await?;
    }
    sent.map_err(ApiError::BadRequest)
}

async fn new_payout(
    user: User,
    attempt: Attempt,
    State(state): State<AppState>,
    Json(order): Json<Order>,
) -> Result<(), ApiError> {
    let debit = async |tx: &mut _| debit_wallet(tx, user.id, order.cents).await;
    let reference = transaction(&attempt, "transaction", &state.pool, debit).await?;
    let sent = attempt.step("send", |_| transfer(&state.gateway, &reference, &order)).await?;
    if sent.is_err() {
        transaction(&attempt, "credit", &state.pool, async |tx: &mut _| credit_wallet(tx, &reference).await).await?;
    }
    sent.map_err(ApiError::BadRequest)
}
