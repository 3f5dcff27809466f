//! The service that the operator reconciles: the guide's payment and payout, a refund, a fee, and enclosing steps.

use std::time::Duration;

use axum::{Json, Router, extract::State, routing::post};
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore};

use crate::existing::{
    ApiError, AppState, Order, Payment, User, charge, create_payment, create_payout, debit_wallet, pay, pay_out,
    shop::WalletShop, transaction,
};

/// Starts an instance, which repeats no step by itself, as if the gateway's keys had expired.
pub(super) async fn start(shop: &WalletShop, runs_scan: bool) -> Router {
    let state = AppState { pool: shop.pool.clone(), gateway: shop.gateway.clone() };
    let [for_payments, for_payouts, for_tickets, for_bundles] = [(); 4].map(|()| state.clone());
    let layer = IdempotencyLayer::new(PostgresStore::connect(&shop.url).await.unwrap())
        .resumable()
        .scope_from(state.clone(), |user: User| user.id)
        .store_timeout(Duration::from_secs(60))
        .repeat_steps_for(Duration::ZERO)
        .recover_after(Duration::from_millis(100))
        .recover_from("payment", |attempt, saved| pay(attempt, for_payments, saved))
        .recover_from("payout", |attempt, saved| pay_out(attempt, for_payouts, saved))
        .recover_from("ticket", |attempt, saved| sell_out(attempt, for_tickets, saved))
        .recover_from("bundle", |attempt, saved| pay_within_step(attempt, for_bundles, saved));
    Router::new()
        .route("/payments", post(create_payment))
        .route("/payouts", post(create_payout))
        .route("/tickets", post(create_ticket))
        .route("/bundles", post(create_bundle))
        .route("/invoices", post(create_invoice))
        .route("/fees", post(create_fee))
        .route("/notes", post(create_note))
        .route_layer(if runs_scan { layer } else { layer.without_search() })
        .with_state(state)
}

/// Times out after its only commit, and has no recovery.
async fn create_fee(user: User, attempt: Attempt, State(state): State<AppState>) -> Result<(), ApiError> {
    transaction(&attempt, "fee", &state.pool, async |tx| debit_wallet(tx, user.id, 100).await).await?;
    Err(ApiError::Timeout)
}

/// Times out after its commit in the first attempt, and has no recovery, so only a retry finishes it.
async fn create_note(attempt: Attempt, State(state): State<AppState>) -> Result<(), ApiError> {
    transaction(&attempt, "note", &state.pool, async |_| Ok(())).await?;
    if attempt.is_rerun() { Ok(()) } else { Err(ApiError::Timeout) }
}

async fn create_ticket(
    attempt: Attempt,
    State(state): State<AppState>,
    Json(order): Json<Order>,
) -> Result<(), ApiError> {
    let order = attempt.decide("ticket", async || Ok(order)).await?;
    // The gateway's fault is meant for the refund, so it starts after the charge.
    let fault = state.gateway.ledger().fault.take();
    let reference = charge_ticket(&attempt, &state, &order).await?;
    state.gateway.ledger().fault = fault;
    refund(&attempt, &state, &order, &reference).await
}

/// Charges for a ticket that is sold out by the time of its booking.
async fn sell_out(attempt: Attempt, state: AppState, order: Order) -> Result<(), ApiError> {
    let reference = charge_ticket(&attempt, &state, &order).await?;
    refund(&attempt, &state, &order, &reference).await
}

async fn charge_ticket(attempt: &Attempt, state: &AppState, order: &Order) -> Result<String, ApiError> {
    let charged = attempt.step("charge", |key| charge(&state.gateway, key, order)).await?;
    Ok(charged.map_err(ApiError::BadRequest)?.reference)
}

/// Refunds as `docs/recovery.md` says: after a commit's business error, in a step that returns the refund's ID.
async fn refund(attempt: &Attempt, state: &AppState, order: &Order, charge: &str) -> Result<(), ApiError> {
    let book = async |_: &mut _| Ok(Err::<(), _>("sold out".to_owned()));
    let reason = transaction(attempt, "transaction", &state.pool, book).await?.unwrap_err();
    attempt.step("refund", async |key| state.gateway.refund(&key, charge, order).await).await?;
    Err(ApiError::BadRequest(reason))
}

async fn create_bundle(
    user: User,
    attempt: Attempt,
    State(state): State<AppState>,
    Json(order): Json<Order>,
) -> Result<Json<Payment>, ApiError> {
    let decision = attempt.decide("bundle", async || Ok((user.id, order))).await?;
    pay_within_step(attempt, state, decision).await
}

async fn pay_within_step(attempt: Attempt, state: AppState, decision: (i64, Order)) -> Result<Json<Payment>, ApiError> {
    let work = async |_| Ok(pay(attempt.clone(), state, decision).await?.0);
    Ok(Json(attempt.step("all", work).await?))
}

/// Decides within a step, whose remaining work a recovery cannot reach.
async fn create_invoice(
    user: User,
    attempt: Attempt,
    State(state): State<AppState>,
    Json(order): Json<Order>,
) -> Result<Json<Payment>, ApiError> {
    let prepare = async |key| {
        let decision = attempt.decide("payment", async || Ok((user.id, order))).await?;
        state.gateway.open_checkout(key, &decision.1).await?;
        Ok(decision)
    };
    let decision = attempt.step("prepare", prepare).await?;
    pay(attempt, state, decision).await
}
