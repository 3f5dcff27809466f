//! The customer's handlers: pay for an order, cancel a challenge, and show an order.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tower_idempotency::Attempt;

use crate::gateway::CallError;
use crate::orders::{book, find_order};
use crate::purchase::Purchase;
use crate::{AnyError, Shop, User};

type Reply = Result<(StatusCode, Json<Value>), AnyError>;

/// A click on "Pay". The page has read the order's ID and round from the server.
#[derive(Deserialize)]
pub(crate) struct Click {
    pub(crate) order: String,
    pub(crate) round: i64,
    /// A token for a card or an account. A browser makes a new one for each click.
    pub(crate) method: String,
    /// The method's type, such as `sepa_debit`, which the token does not show. A wrong
    /// type can only make the gateway reject the payment.
    #[serde(default, rename = "type")]
    pub(crate) kind: String,
}

#[derive(Deserialize)]
pub(crate) struct Cancellation {
    order: String,
    round: i64,
}

pub(crate) async fn pay(
    User(user): User,
    attempt: Attempt,
    State(shop): State<Shop>,
    headers: HeaderMap,
    Json(click): Json<Click>,
) -> Reply {
    let purchase = attempt.decide("purchase", async || {
        let found = find_order(&shop.pool, user, &click.order).await?;
        // Another round would start a second payment before the first has failed.
        let open = found.filter(|it| it.status == "open" && it.round == click.round);
        let purchase =
            open.map(|it| Purchase::new(click, it.cents, &shop.id, &headers));
        Ok::<_, sqlx::Error>(purchase)
    });
    match purchase.await? {
        Some(purchase) => fulfil(attempt, shop, purchase).await,
        None => Ok((StatusCode::CONFLICT, Json(json!({ "error": "not open" })))),
    }
}

pub(crate) async fn fulfil(attempt: Attempt, shop: Shop, it: Purchase) -> Reply {
    let charge = attempt.step("charge", async |key| {
        let result = shop.gateway.charge(&key, &it).await;
        if let Err(CallError::Invalid(_) | CallError::NotExecuted(_)) = result {
            // This releases the key, unless an earlier call may have arrived.
            attempt.retract_step("charge");
        }
        result
    });
    let intent = charge.await?;
    let status = attempt.commit("book", &shop.pool, async |tx| {
        book(tx, &it.order, it.round, &intent).await
    });
    // Use the row's status, because the webhook may have a newer one than the step.
    let (code, body) = match &*status.await? {
        "succeeded" => (StatusCode::CREATED, json!({ "status": "paid" })),
        "processing" => (StatusCode::ACCEPTED, json!({ "status": "processing" })),
        status @ "requires_action" => {
            let secret = intent.client_secret;
            (StatusCode::ACCEPTED, json!({ "status": status, "client_secret": secret }))
        }
        _ => {
            let open = json!({ "status": "open", "round": it.round + 1 });
            (StatusCode::PAYMENT_REQUIRED, open)
        }
    };
    Ok((code, Json(body)))
}

/// Cancels a challenge, and returns the order. This is idempotent without the layer.
pub(crate) async fn cancel(
    User(user): User,
    State(shop): State<Shop>,
    Json(Cancellation { order, round }): Json<Cancellation>,
) -> Reply {
    let found = find_order(&shop.pool, user, &order).await?;
    // An old tab must not cancel the challenge of a later round.
    if let Some(id) = found.filter(|it| it.round == round).and_then(|it| it.challenge) {
        let intent = shop.gateway.cancel(&id).await?;
        let mut tx = shop.pool.begin().await?;
        book(&mut tx, &order, round, &intent).await?;
        tx.commit().await?;
    }
    order_status(User(user), State(shop), Path(order)).await
}

/// Returns an order's current status. Clients poll this, because a retry of the
/// payment only replays the stored 202.
pub(crate) async fn order_status(
    User(user): User,
    State(shop): State<Shop>,
    Path(id): Path<String>,
) -> Reply {
    let Some(order) = find_order(&shop.pool, user, &id).await? else {
        return Ok((StatusCode::NOT_FOUND, Json(json!({ "error": "no such order" }))));
    };
    let mut page = json!(order);
    // A reloaded page resumes its challenge. The shop's tables hold no client secret.
    if let Some(id) = &order.challenge {
        match shop.gateway.retrieve(id).await {
            Ok(intent) => page["client_secret"] = json!(intent.client_secret),
            Err(error) => tracing::warn!("a page lacks its challenge: {error}"),
        }
    }
    Ok((StatusCode::OK, Json(page)))
}
