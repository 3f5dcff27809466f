//! The API: `POST /v1/charges` makes a charge, `GET /v1/charges` lists all, and `GET /v1/charges/{id}` returns one.
//!
//! For comparison, this handler also runs without a key and without the layer. For a real payment, copy the resumable
//! handler in `orders.rs` instead.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    Json,
    extract::{
        Path, State,
        rejection::{JsonRejection, PathRejection},
    },
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;
use tower_idempotency::{Attempt, Outcome};
use uuid::Uuid;

use crate::ledger::Ledger;

/// What the handlers share.
#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) ledger: Arc<dyn Ledger>,
    /// How long each charge takes, because there is no payment gateway to wait for.
    pub(crate) delay: Duration,
}

/// What the client asks for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    /// In cents.
    amount: u32,
    currency: String,
    customer_id: String,
}

impl Order {
    /// This error releases the key, so the client can correct its request and resend it with the same key.
    pub(crate) const INVALID: Problem = Problem(
        StatusCode::BAD_REQUEST,
        Outcome::NothingDone,
        "Send JSON with an amount of 1 to 4294967295 cents, a currency such as \"EUR\", and a customer_id that is not \
         blank and has at most 64 bytes.",
    );

    pub(crate) fn is_valid(&self) -> bool {
        self.amount > 0
            && self.currency.len() == 3
            && self.currency.bytes().all(|letter| letter.is_ascii_alphabetic())
            && !self.customer_id.trim().is_empty()
            && self.customer_id.len() <= 64
    }
}

/// A charge in the ledger.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Charge {
    pub(crate) id: String,
    #[serde(flatten)]
    order: Order,
    /// Milliseconds since 1970.
    pub(crate) created_at: u64,
    /// 1 for the first run of a key, 2 if that was interrupted, and `null` for a charge without a key.
    attempt: Option<u32>,
    /// The ID of the request that made this charge, if that request had one.
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<String>,
}

impl Charge {
    pub(crate) fn new(id: String, order: Order, attempt: Option<&Attempt>, request_id: Option<String>) -> Self {
        let created_at = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
        Self { id, order, created_at, attempt: attempt.map(Attempt::number), request_id }
    }
}

/// Makes a charge. The layer runs this once for each key, and replays the response for every retry.
pub(crate) async fn create(
    State(shop): State<Shop>,
    attempt: Option<Attempt>,
    headers: HeaderMap,
    order: Result<Json<Order>, JsonRejection>,
) -> Result<impl IntoResponse, Problem> {
    let Json(order) = order.ok().filter(|order| order.is_valid()).ok_or(Order::INVALID)?;

    // Call your payment gateway here. In transactional mode, a retry after a crash runs this again. So if
    // `attempt.is_rerun()`, look the charge up at the gateway first.
    sleep(shop.delay.max(requested_delay(&headers))).await;

    let id = format!("ch_{}", Uuid::new_v4().simple());
    let charge = Charge::new(id, order, attempt.as_ref(), request_id(&headers));
    shop.ledger.insert(&charge, attempt.as_ref()).await?;
    Ok((StatusCode::CREATED, [(header::LOCATION, format!("/v1/charges/{}", charge.id))], Json(charge)))
}

/// The page asks for slow charges with this header, so that there is time to hang up.
fn requested_delay(headers: &HeaderMap) -> Duration {
    let millis = headers.get("demo-delay-ms").and_then(|value| value.to_str().ok()?.parse().ok());
    Duration::from_millis(millis.unwrap_or(0).min(5000))
}

/// The page labels its requests with this header, so that it finds their charges in the ledger even without a response.
pub(crate) fn request_id(headers: &HeaderMap) -> Option<String> {
    let id = headers.get("demo-request-id")?.to_str().ok()?;
    Some(id.chars().take(64).collect())
}

/// Lists all charges, oldest first.
pub(crate) async fn list(State(shop): State<Shop>) -> Result<Json<Vec<Charge>>, Problem> {
    shop.ledger.list().await.map(Json)
}

/// Returns one charge. A real ledger would look it up in an index.
pub(crate) async fn find(
    State(shop): State<Shop>,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Charge>, Problem> {
    let found = match id {
        Ok(Path(id)) => shop.ledger.list().await?.into_iter().find(|charge| charge.id == id),
        Err(_) => None,
    };
    found.map(Json).ok_or(Problem(StatusCode::NOT_FOUND, Outcome::NothingDone, "There is no charge with this ID."))
}

/// An error response, as a problem document (RFC 9457). The outcome tells the layer what a retry gets.
#[derive(Debug)]
pub(crate) struct Problem(pub(crate) StatusCode, pub(crate) Outcome, pub(crate) &'static str);

impl Problem {
    pub(crate) fn interrupted(detail: &'static str) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, Outcome::Interrupted, detail)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Self(status, outcome, detail) = self;
        let document = json!({ "status": status.as_u16(), "detail": detail });
        let headers = [(header::CONTENT_TYPE, "application/problem+json")];
        (status, outcome, headers, document.to_string()).into_response()
    }
}
