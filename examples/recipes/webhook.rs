//! A webhook with `Once`, which suits deliveries with several events. `book` stands for your work.
//!
//! Stripe resends an event for up to three days. The recipe does not pass the body to `input`, because the body's
//! `pending_webhooks` field changes between deliveries.

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use serde::Deserialize;
use tower_idempotency::Once;

#[derive(Deserialize)]
struct Event {
    id: String,
    r#type: String,
}

/// Verify the signature first.
async fn receive(State(once): State<Once>, Json(event): Json<Event>) -> StatusCode {
    let work = once.key("stripe", &event.id);
    match work.run(async move |_| book(event.r#type).await).await {
        Ok(_) => StatusCode::OK,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE, // Stripe sends it again later.
    }
}

fn app(once: Once) -> Router {
    let week = std::time::Duration::from_secs(7 * 24 * 3600);
    Router::new()
        .route("/webhooks/stripe", post(receive))
        .with_state(once.retention(week))
}
