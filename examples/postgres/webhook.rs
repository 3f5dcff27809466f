//! The webhook, which verifies the gateway's events and applies them to orders.

use std::time::UNIX_EPOCH;

use axum::{Json, extract::State, http::HeaderMap};
use hmac::{Hmac, KeyInit, Mac};
use serde_json::Value;
use sha2::Sha256;
use sqlx::query_scalar;
use tower_idempotency::{Attempt, Outcome};

use crate::gateway::{Intent, Status};
use crate::orders::book;
use crate::purchase::CURRENCY;
use crate::{AnyError, Shop};

/// The fake gateway's signing secret. Read yours from your secret storage.
const WEBHOOK_SECRET: &str = "whsec_example";

/// The events that update a payment. `payment_intent.created` is ignored, although its
/// status is the same as that of a decline.
const NEWS: [(&str, Status); 5] = [
    ("payment_intent.requires_action", Status::RequiresAction),
    ("payment_intent.processing", Status::Processing),
    ("payment_intent.payment_failed", Status::Failed),
    ("payment_intent.canceled", Status::Canceled),
    ("payment_intent.succeeded", Status::Succeeded),
];

/// Handles an event from the gateway. The layer has already verified its signature.
pub(crate) async fn notice(
    attempt: Attempt,
    State(shop): State<Shop>,
    Json(event): Json<Value>,
) -> Result<Outcome, AnyError> {
    // A thin event has another type and no payment, so `read` would drop it.
    let is_ping = event["type"] == "v2.core.event_destination.ping";
    if event["object"] == "v2.core.event" && !is_ping {
        let advice = "a thin event was not handled, so choose snapshot events";
        return Err(AnyError(advice.to_owned()));
    }
    // `NothingDone` responds with 200 but stores nothing, so the event can be resent.
    let Some((order, round, intent)) = read(&event) else {
        return Ok(Outcome::NothingDone);
    };
    let object = &event["data"]["object"];
    if !attempt.decide("is ours", async || is_ours(&shop, order, object).await).await? {
        return Ok(Outcome::NothingDone);
    }
    let status = attempt
        .commit("book", &shop.pool, async |tx| book(tx, order, round, &intent).await);
    let is_pending = matches!(&*status.await?, "requires_action" | "processing");
    // After a failed challenge, the browser could still pay the intent.
    if let (Status::Failed, true, Some(id)) = (intent.status, is_pending, &intent.id) {
        let end =
            attempt.step("cancel", async |_| shop.gateway.cancel(id).await).await?;
        let close = attempt
            .commit("close", &shop.pool, async |tx| book(tx, order, round, &end).await);
        close.await?;
    }
    Ok(Outcome::Done)
}

/// Returns the order, the round and the payment, if the event updates a payment.
fn read(event: &Value) -> Option<(&str, i64, Intent)> {
    // This shop charges on its own account. To accept a connected account, also check
    // `livemode`, because a live Connect endpoint receives test events too.
    if !event["account"].is_null() {
        return None;
    }
    let object = &event["data"]["object"];
    let intent = Intent::read(object)?;
    let order = object["metadata"]["order"].as_str()?;
    let round = object["metadata"]["round"].as_str()?.parse().ok()?;
    let is_news = NEWS.contains(&(event["type"].as_str()?, intent.status));
    is_news.then_some((order, round, intent))
}

/// Checks that this shop has asked for this payment. An account's events go to all of
/// its endpoints, and another shop may have an order with the same ID.
async fn is_ours(shop: &Shop, order: &str, intent: &Value) -> sqlx::Result<bool> {
    let id = intent["id"].as_str();
    let metadata = &intent["metadata"];
    if metadata["shop"] != *shop.id {
        return Ok(false);
    }
    let find = query_scalar("select exists (select from orders where id = $1)");
    let order_exists: bool = find.bind(order).fetch_one(&shop.pool).await?;
    // The order's price may have changed since the click.
    let asked = metadata["cents"].as_str().and_then(|it| it.parse().ok());
    let amount = intent["amount"].as_i64();
    let currency = intent["currency"].as_str();
    let has_asked_amount = asked.is_some() && amount == asked;
    let is_right = order_exists && has_asked_amount && currency == Some(CURRENCY);
    if !is_right {
        let advice = "the payment does not match its order: reconcile or refund it";
        tracing::error!(order, intent = id, amount, currency, "{advice}");
    }
    Ok(is_right)
}

/// Checks the signature of an event, and that it is at most five minutes old.
pub(crate) fn verify(headers: &HeaderMap, body: &[u8]) -> Option<bool> {
    let fields = headers.get("stripe-signature")?.to_str().ok()?.split(',');
    let time = fields.clone().find_map(|it| it.strip_prefix("t="))?.parse().ok()?;
    let mac = mac(time, body);
    let mut signatures =
        fields.filter_map(|it| hex::decode(it.strip_prefix("v1=")?).ok());
    let is_recent = UNIX_EPOCH.elapsed().ok()?.as_secs().abs_diff(time) <= 300;
    Some(is_recent && signatures.any(|it| mac.clone().verify_slice(&it).is_ok()))
}

pub(crate) fn mac(time: u64, body: &[u8]) -> Hmac<Sha256> {
    let is_blank = WEBHOOK_SECRET.trim().is_empty();
    assert!(!is_blank, "anyone could sign with an empty secret");
    let mac =
        Hmac::new_from_slice(WEBHOOK_SECRET.as_bytes()).expect("any length will do");
    Mac::chain_update(mac, format!("{time}.")).chain_update(body)
}
