// The code of `examples/recipes/wallet.rs`, changed for actix-web.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sqlx::{PgConnection, PgPool};
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore, StepError, Store};

fn idempotency<S: Store>(state: AppState, store: S) -> IdempotencyLayer<S> {
    let for_payments = state.clone();
    let for_payouts = state;
    IdempotencyLayer::new(store)
        .resumable()
        .run_timeout(std::time::Duration::from_secs(120))
        .guard_keyless()
        .actix_scope_from(|user: User| user.id)
        .actix_recover_from("payment", |attempt, saved| pay(attempt, for_payments, saved))
        .actix_recover_from("payout", |attempt, saved| pay_out(attempt, for_payouts, saved))
        .rejection_response(|rejection, response| {
            let body = json!({ "error": rejection.detail(), "code": rejection.name() });
            *response.body_mut() = body.to_string().into();
            let json = "application/json".parse().unwrap();
            response.headers_mut().insert("content-type", json);
        })
}

fn routes(app: &mut ServiceConfig, state: AppState, layer: IdempotencyLayer<impl Store>) {
    app.app_data(Data::new(state))
        .route("/transfers", post().to(create_transfer).wrap(layer.clone()))
        .route("/checkouts", post().to(create_checkout).wrap(layer.clone()))
        .route("/payments", post().to(create_payment).wrap(layer.clone()))
        .route("/payouts", post().to(create_payout).wrap(layer.require_key()));
}

async fn create_transfer(
    user: User,
    attempt: Attempt,
    state: Data<AppState>,
    Json(cents): Json<i64>,
) -> Result<Json<Transfer>, ApiError> {
    let work = async |tx: &mut _| move_money(tx, &user, cents).await;
    Ok(Json(transaction(&attempt, "transaction", &state.pool, work).await?))
}

async fn create_payment(
    user: User,
    attempt: Attempt,
    state: Data<AppState>,
    Json(order): Json<Order>,
) -> Result<HttpResponse, ApiError> {
    // Read prices and check your own rules within this closure.
    let decision = attempt.decide("payment", async || Ok((user.id, order))).await?;
    pay(attempt, AppState::clone(&state), decision).await
}

async fn pay(
    attempt: Attempt,
    state: AppState,
    (user, order): (i64, Order),
) -> Result<HttpResponse, ApiError> {
    let charged = attempt.step("charge", |key| charge(&state.gateway, key, &order));
    let charge = charged.await?.map_err(ApiError::BadRequest)?; // A 4xx is stored.
    let work = async |tx: &mut _| insert_payment(tx, user, &charge.reference).await;
    Ok(HttpResponse::Ok().json(transaction(&attempt, "transaction", &state.pool, work).await?))
}

async fn create_checkout(
    user: User,
    attempt: Attempt,
    state: Data<AppState>,
    Json(order): Json<Order>,
) -> Result<Json<(Payment, String)>, ApiError> {
    let open = || state.gateway.open_checkout(Uuid::new_v4().to_string(), &order);
    let page = attempt.decide("checkout", open).await?;
    let work = async |tx: &mut _| insert_payment(tx, user.id, &page.reference).await;
    Ok(Json((transaction(&attempt, "transaction", &state.pool, work).await?, page.url)))
}

async fn create_payout(
    user: User,
    attempt: Attempt,
    state: Data<AppState>,
    Json(order): Json<Order>,
) -> Result<HttpResponse, ApiError> {
    let decision = attempt.decide("payout", async || Ok((user.id, order))).await?;
    pay_out(attempt, AppState::clone(&state), decision).await
}

async fn pay_out(
    attempt: Attempt,
    state: AppState,
    (user, order): (i64, Order),
) -> Result<HttpResponse, ApiError> {
    let debit = async |tx: &mut _| debit_wallet(tx, user, order.cents).await;
    let reference = transaction(&attempt, "debit", &state.pool, debit).await?;
    let sent = attempt.step("send", |_| transfer(&state.gateway, &reference, &order));
    if let Err(reason) = sent.await? {
        let credit = async |tx: &mut _| credit_wallet(tx, &reference).await;
        transaction(&attempt, "credit", &state.pool, credit).await?;
        return Err(ApiError::BadRequest(reason));
    }
    Ok(HttpResponse::Ok().json(reference))
}

// These two functions are simpler than the recipe's, because no test here has a declined card or a failed transfer.
async fn charge(gateway: &Gateway, reference: String, order: &Order) -> Result<Result<Charge, String>, ApiError> {
    match gateway.charge(&reference, order).await {
        Err(ApiError::Gateway(400, reason)) if reason.contains("Duplicate") => gateway.find(&reference).await.map(Ok),
        other => other.map(Ok),
    }
}

async fn transfer(gateway: &Gateway, reference: &str, order: &Order) -> Result<Result<Charge, String>, ApiError> {
    gateway.transfer(reference, order).await.map(Ok)
}

async fn no_crash_charges_twice_or_loses_a_payment(pool: PgPool) {
    use tower_idempotency::testing::crash::{self, AsyncTrial};

    let url = sqlx::ConnectOptions::to_url_lossy(&*pool.connect_options()).to_string();
    PostgresStore::connect(&url).await.unwrap().migrate_receipts().await.unwrap();
    let report = crash::test_async(async |process| {
        let (gateway, key) = (Gateway::default(), Uuid::new_v4().to_string());
        let (ledger, pool, url) = (gateway.clone(), pool.clone(), url.clone());
        let send = async move || {
            // A crash closes the process's connections, so open all of them here.
            let store = process.watch(PostgresStore::connect(&url).await.unwrap());
            let pool = PgPool::connect_lazy(&url).unwrap();
            let state = AppState { pool, gateway };
            let layer = idempotency(state.clone(), store);
            let app = test::init_service(App::new().configure(|app| routes(app, state, layer))).await;
            let response = test::call_service(&app, payment_request(&key).to_request()).await;
            crash::is_final(response.status().as_u16().try_into().unwrap())
        };
        AsyncTrial::new(move || send.clone()(), async move || {
            let [reference] = &ledger.charges()[..] else { panic!("not one charge") };
            assert_eq!(count_payments(&pool, reference).await, 1);
        })
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}
