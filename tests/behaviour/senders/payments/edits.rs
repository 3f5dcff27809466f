//! The payment webhook after its user's next edit: more events, refunds, and a Connect endpoint.

use axum::{
    body::Bytes,
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use serde_json::json;
use sqlx::{PgPool, query, query_scalar};
use support::{log::Log, sql::SqlPool};
use tower_idempotency::Outcome;

use super::shop::{WebhookShop, notifications, paid, recipe, redeliver_until};
use crate::senders::{
    recipes::stripe::stripe,
    stripe::{ENDPOINT, PATH, SECRET},
    *,
};

/// Stands for Stripe's API, in which only `pi_wallet` names a wallet.
fn retrieve_payment_intent(id: &str) -> Value {
    let metadata = if id == "pi_wallet" { json!({ "wallet": "ada" }) } else { json!({}) };
    json!({ "id": id, "metadata": metadata })
}

/// The printed handler, with a branch that follows the page's rules for refunds.
async fn with_refunds(attempt: Attempt, State(pool): State<PgPool>, body: Bytes) -> Response {
    let event: Value = serde_json::from_slice(&body).unwrap();
    if event["type"] == "refund.created" {
        return refund(attempt, pool, &event["data"]["object"]).await.into_response();
    }
    recipe::receive(attempt, State(pool), body).await.into_response()
}

async fn refund(attempt: Attempt, pool: PgPool, refund: &Value) -> Result<Outcome, StatusCode> {
    const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;
    let Some(payment) = refund["payment_intent"].as_str() else { return Ok(Outcome::NothingDone) };
    let find = query_scalar::<_, String>("select wallet from payments where id = $1").bind(payment);
    let Some(wallet) = find.fetch_optional(&pool).await.map_err(|_| FAILED)? else {
        let is_early = retrieve_payment_intent(payment)["metadata"]["wallet"].is_string();
        return if is_early { Err(FAILED) } else { Ok(Outcome::NothingDone) };
    };
    let debit = "with new as (insert into refunds values ($1) on conflict do nothing returning id)
        update wallets set cents = cents - $2 from new where wallets.id = $3";
    let debit = query(debit).bind(refund["id"].as_str()).bind(refund["amount"].as_i64()).bind(wallet);
    attempt.commit("refund", &pool, async |tx| debit.execute(tx).await.map(drop)).await.map_err(|_| FAILED)?;
    Ok(Outcome::Done)
}

async fn deploy_refunds(shop: &WebhookShop) -> Router {
    shop.pool.run("create table refunds (id text primary key)").await;
    let layer = stripe(shop.store.clone(), ENDPOINT, SECRET.to_owned()).resumable();
    Router::new().route(PATH, post(with_refunds)).route_layer(layer).with_state(shop.pool.clone())
}

/// The event that reports a refund of 200 cents.
fn refunded(event: &str, refund: &str, payment: Option<&str>) -> Value {
    let object = json!({ "id": refund, "amount": 200, "payment_intent": payment, "metadata": {} });
    json!({ "id": event, "type": "refund.created", "livemode": true, "data": { "object": object } })
}

fn without_wallet(event: &str, payment: &str) -> Value {
    let mut event = paid(event, payment);
    event["data"]["object"]["metadata"] = json!({});
    event
}

#[tokio::test]
async fn an_ignored_event_is_handled_if_it_is_resent_after_its_handler_was_written() {
    let shop = WebhookShop::open().await;
    let refund = refunded("evt_2", "re_1", Some("pi_wallet"));
    redeliver_until(200, &shop.app, &paid("evt_1", "pi_wallet")).await;
    redeliver_until(200, &shop.app, &refund).await;
    assert_eq!(shop.ledger().await, (1, 500));

    let edited = deploy_refunds(&shop).await;
    for _ in 0..2 {
        redeliver_until(200, &edited, &refund).await;
        assert_eq!(shop.ledger().await, (1, 300));
    }
}

#[tokio::test]
async fn a_payment_for_something_else_reaches_a_later_handler_if_it_is_resent() {
    let shop = WebhookShop::open().await;
    let subscription = without_wallet("evt_1", "pi_subscription");
    redeliver_until(200, &shop.app, &subscription).await;

    let layer = stripe(shop.store.clone(), ENDPOINT, SECRET.to_owned()).resumable();
    let edited = Router::new().route(PATH, post(async || StatusCode::CREATED)).route_layer(layer);
    redeliver_until(201, &edited, &subscription).await;
}

#[tokio::test]
async fn an_early_refund_waits_for_its_payment_and_one_for_something_else_is_acknowledged() {
    let shop = WebhookShop::open().await;
    let app = deploy_refunds(&shop).await;
    let early = refunded("evt_1", "re_1", Some("pi_wallet"));
    redeliver_until(500, &app, &early).await;
    redeliver_until(200, &app, &paid("evt_2", "pi_wallet")).await;
    redeliver_until(200, &app, &without_wallet("evt_3", "pi_subscription")).await;

    // No event reports `pi_old`, which is older than the endpoint.
    for (event, payment) in [("evt_4", Some("pi_subscription")), ("evt_5", Some("pi_old")), ("evt_6", None)] {
        redeliver_until(200, &app, &refunded(event, event, payment)).await;
    }
    assert_eq!(shop.ledger().await, (1, 500));
    for event in [early, refunded("evt_7", "re_1", Some("pi_wallet"))] {
        redeliver_until(200, &app, &event).await;
        assert_eq!(shop.ledger().await, (1, 300));
    }
}

#[tokio::test]
async fn a_connect_endpoint_credits_only_the_live_payments_of_trusted_accounts() {
    let (log, _guard) = Log::start();
    let shop = WebhookShop::open().await;
    let connected = |id: &str, account: &str, livemode: bool| {
        let mut event = paid(id, id);
        event["account"] = account.into();
        event["livemode"] = livemode.into();
        event
    };
    for (id, account, livemode) in [("evt_1", "acct_1", false), ("evt_2", "acct_2", true), ("evt_3", "acct_2", false)] {
        redeliver_until(200, &shop.app, &connected(id, account, livemode)).await;
        assert_eq!(shop.ledger().await, (0, 0), "{account}, livemode {livemode}");
    }
    assert_eq!(notifications(), 0);
    assert!(!log.lines(&["WARN", "acct_2"]).is_empty(), "{}", log.text());

    redeliver_until(200, &shop.app, &connected("evt_4", "acct_1", true)).await;
    assert_eq!(shop.ledger().await, (1, 500));
}

/// Such an endpoint has its own secret, and gets the events of only one mode.
#[tokio::test]
async fn a_test_endpoint_of_your_own_account_credits_test_payments() {
    let shop = WebhookShop::open().await;
    let mut event = paid("evt_1", "pi_1");
    event["livemode"] = false.into();
    redeliver_until(200, &shop.app, &event).await;
    assert_eq!(shop.ledger().await, (1, 500));
}
