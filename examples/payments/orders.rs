//! Orders that survive a crash after the charge, even if the client never retries.
//!
//! `POST /v1/orders` charges in a step and then books. The layer calls [`recover`] for an order that was interrupted in
//! between. `GET /v1/orders/{key}` tells what has become of an order.

use std::time::Duration;

use axum::{
    BoxError, Json, Router,
    body::{Body, Bytes},
    extract::{Path, Request, State, rejection::JsonRejection},
    http::{HeaderMap, Response, StatusCode, header},
    response::IntoResponse,
    routing::{get, post},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyKey, IdempotencyLayer, KeyStatus, Outcome, Store, store::RecordId};

use crate::charges::{Charge, Order, Problem, Shop};

const SCOPE: &str = "orders";

/// How long a client has for a retry. The default is five minutes, which is too long to watch.
const RECOVER_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Purchase {
    #[serde(flatten)]
    order: Order,
    /// Lets you try both ways. Your service would choose one.
    #[serde(default)]
    refund_if_interrupted: bool,
}

pub(crate) fn routes<S: Store>(layer: IdempotencyLayer<S>, shop: &Shop) -> Router<Shop> {
    let own = shop.clone();
    let layer = layer.scope(|_| Some(SCOPE.into())).guard_keyless().recover_after(RECOVER_AFTER);
    let layer = layer.recover("orders", move |attempt| recover(own.clone(), attempt));

    let guarded = post(create).route_layer(layer.clone()).with_state::<()>(shop.clone());
    // A browser sends a request again if its connection breaks, so a panic has to become a response.
    let create = async move |request: Request| {
        let response = tokio::spawn(guarded.oneshot(request)).await;
        response.map_err(|_| interrupted("The handler crashed.")).into_response()
    };
    let find = move |Path(key): Path<String>| find(layer, key);
    Router::new().route("/v1/orders", post(create)).route("/v1/orders/{key}", get(find))
}

async fn create(
    State(shop): State<Shop>,
    attempt: Attempt,
    headers: HeaderMap,
    purchase: Result<Json<Purchase>, JsonRejection>,
) -> Result<Response<Body>, Problem> {
    let Json(purchase) = purchase.ok().filter(|purchase| purchase.order.is_valid()).ok_or(Order::INVALID)?;
    let work = async {
        // Requests are not stored, so the first step saves what a recovery needs.
        let purchase = attempt.step("order", async |_| Ok::<_, String>(purchase)).await?;
        let id = charge(&attempt).await?;
        assert!(!headers.contains_key("demo-crash"), "the handler crashes after the charge, as the request asks");
        book(&shop, &attempt, Charge::new(id, purchase.order, Some(&attempt))).await
    };
    let response = work.await.map_err(|_| interrupted("The order was interrupted. Retry with the same key."))?;
    Ok(response.map(Body::from))
}

/// Finishes or undoes an order that nobody has retried.
async fn recover(shop: Shop, attempt: Attempt) -> Result<Response<Bytes>, BoxError> {
    let Some(purchase) = attempt.step_result::<Purchase>("order").await? else {
        return respond(StatusCode::GONE, &json!({ "status": 410, "detail": "Nothing was charged. Order again." }));
    };
    let id = charge(&attempt).await?;
    if !purchase.refund_if_interrupted || booked(&shop, &id).await?.is_some() {
        return book(&shop, &attempt, Charge::new(id, purchase.order, Some(&attempt))).await;
    }
    let refund = attempt.step("refund", |key| gateway("re", key)).await?;
    respond(StatusCode::GONE, &json!({ "status": 410, "detail": "The charge was refunded.", "refund": refund }))
}

/// Charges the card, or returns the charge of an earlier attempt.
async fn charge(attempt: &Attempt) -> Result<String, BoxError> {
    Ok(attempt.step("charge", |key| gateway("ch", key)).await?)
}

/// Stands for a payment gateway, which returns the same ID whenever it gets the same key.
async fn gateway(kind: &str, key: String) -> Result<String, String> {
    Ok(format!("{kind}_{key}"))
}

async fn book(shop: &Shop, attempt: &Attempt, charge: Charge) -> Result<Response<Bytes>, BoxError> {
    if let Some(earlier) = booked(shop, &charge.id).await? {
        return respond(StatusCode::CREATED, &earlier);
    }
    shop.ledger.insert(&charge, Some(attempt)).await.map_err(|Problem(.., detail)| detail)?;
    respond(StatusCode::CREATED, &charge)
}

/// Without a transaction, a booking can outlive the run that made it. A real ledger would have a unique index instead.
async fn booked(shop: &Shop, id: &str) -> Result<Option<Charge>, BoxError> {
    let charges = shop.ledger.list().await.map_err(|Problem(.., detail)| detail)?;
    Ok(charges.into_iter().find(|charge| charge.id == id))
}

/// Reads the record of a key, and runs nothing.
async fn find<S: Store>(layer: IdempotencyLayer<S>, key: String) -> Result<Json<Value>, Problem> {
    let unknown = || Problem(StatusCode::NOT_FOUND, Outcome::NothingDone, "There is no order with this key.");
    let id = RecordId::new(SCOPE.into(), IdempotencyKey::new(key.as_str()).map_err(|_| unknown())?);
    let unavailable = Problem(StatusCode::SERVICE_UNAVAILABLE, Outcome::NothingDone, "The store cannot be used now.");
    Ok(Json(match layer.status(&id).await.map_err(|_| unavailable)? {
        KeyStatus::Running => json!({ "state": "running" }),
        KeyStatus::Interrupted => json!({ "state": "interrupted" }),
        KeyStatus::Completed(response) => {
            let state = if response.status().is_success() { "booked" } else { "cancelled" };
            json!({ "state": state, "response": serde_json::from_slice::<Value>(response.body()).ok() })
        }
        _ => return Err(unknown()),
    }))
}

fn interrupted(detail: &'static str) -> Problem {
    Problem(StatusCode::INTERNAL_SERVER_ERROR, Outcome::Interrupted, detail)
}

fn respond(status: StatusCode, document: &impl Serialize) -> Result<Response<Bytes>, BoxError> {
    let media_type = if status.is_success() { "application/json" } else { "application/problem+json" };
    let response = Response::builder().status(status).header(header::CONTENT_TYPE, media_type);
    Ok(response.body(serde_json::to_vec(document)?.into())?)
}
