//! Orders that survive a crash after the charge, even if the client never retries. Copy this shape for your handlers.
//!
//! `POST /v1/orders` makes a decision, charges in a step, and then books the charge. If an order is interrupted between
//! the charge and the booking, the layer's recovery calls [`fulfil`]. `GET /v1/orders/{key}` returns an order's status.

use std::time::Duration;

use axum::{
    Json, Router,
    extract::{Path, Request, State, rejection::JsonRejection},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt;
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, KeyStatus, Outcome, StepError, Store, store::RecordId,
};

use crate::{
    charges::{Charge, Order, Problem, Shop, request_id},
    ledger::SoldOut,
};

const SCOPE: &str = "orders";

/// How long the recovery waits for a retry. The default of five minutes is too long for a demo.
const RECOVER_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Purchase {
    #[serde(flatten)]
    order: Order,
    /// Stands for a last seat that another customer takes while the order is interrupted.
    #[serde(default)]
    refund_if_interrupted: bool,
    /// Comes from a header. It is saved with the purchase, because the recovery has no request to read it from.
    request_id: Option<String>,
}

pub(crate) fn routes<S: Store>(layer: IdempotencyLayer<S>, shop: &Shop) -> Router<Shop> {
    let own = shop.clone();
    let layer = layer.resumable().scope(|_| Some(SCOPE.into())).guard_keyless().recover_after(RECOVER_AFTER);
    let layer = layer.recover_from("order", |attempt, purchase| fulfil(own, attempt, purchase, false));

    let guarded = post(create).route_layer(layer.clone()).with_state::<()>(shop.clone());
    // A browser sends a request again if its connection breaks, so a panic has to become a response.
    let create = async move |request: Request| {
        let response = tokio::spawn(guarded.oneshot(request)).await;
        response.map_err(|_| Problem::interrupted("The handler crashed.")).into_response()
    };
    let find = move |Path(key): Path<String>| find(layer, key);
    Router::new().route("/v1/orders", post(create)).route("/v1/orders/{key}", get(find))
}

async fn create(
    State(shop): State<Shop>,
    attempt: Attempt,
    headers: HeaderMap,
    purchase: Result<Json<Purchase>, JsonRejection>,
) -> Result<Response, StepError<Problem>> {
    let request_id = request_id(&headers);
    let check = async || match purchase {
        Ok(Json(purchase)) if purchase.order.is_valid() => Ok(Purchase { request_id, ..purchase }),
        _ => Err(Order::INVALID),
    };
    let purchase = attempt.decide("order", check).await?;
    fulfil(shop, attempt, purchase, headers.contains_key("demo-crash")).await
}

/// Does the rest of the work, for the handler and for the recovery.
async fn fulfil(
    shop: Shop,
    attempt: Attempt,
    purchase: Purchase,
    crashes: bool,
) -> Result<Response, StepError<Problem>> {
    let id = attempt.step("charge", |key| gateway("ch", key)).await?;
    assert!(!crashes, "the handler crashes after the charge, as the request asks");

    let is_sold_out = purchase.refund_if_interrupted && attempt.is_rerun();
    let charge = Charge::new(id, purchase.order, Some(&attempt), purchase.request_id);
    match shop.ledger.book(&attempt, charge, is_sold_out).await? {
        Ok(charge) => Ok((StatusCode::CREATED, Json(charge)).into_response()),
        Err(SoldOut) => {
            let refund = attempt.step("refund", |key| gateway("re", key)).await?;
            let problem = json!({ "status": 410, "detail": "The charge was refunded.", "refund": refund });
            Ok((StatusCode::GONE, [(header::CONTENT_TYPE, "application/problem+json")], Json(problem)).into_response())
        }
    }
}

/// Stands for a payment gateway, which returns the same ID whenever it gets the same key.
async fn gateway(kind: &str, key: String) -> Result<String, Problem> {
    Ok(format!("{kind}_{key}"))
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
