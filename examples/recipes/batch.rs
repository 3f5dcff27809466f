//! A batch with a key for each item, so that a retry runs only the failed items. `book` stands for your work.
//!
//! Leave the route outside the idempotency layer, which would replay the errors, because they have the status 200.
//! If an item cannot be parsed, the whole batch gets 422 and nothing runs, so the client can correct it.
//!
//! After an error or a crash, a `Once` runs `book` again. If that would do harm, make the `Once` resumable, and call
//! `book` in a step or a commit.

use axum::{Extension, Json, Router, extract::State, routing::post};
use serde::Deserialize;
use tower_idempotency::Once;

use super::book;

#[derive(Deserialize)]
struct Order {
    key: String,
    item: String,
}

/// Your authentication adds this to the request.
#[derive(Clone)]
pub struct Customer(pub u64);

/// Returns the booking number or the error for each order.
async fn create_orders(
    State((once, name)): State<(Once, &'static str)>,
    Extension(Customer(customer)): Extension<Customer>,
    Json(orders): Json<Vec<Order>>,
) -> Json<Vec<Result<u64, String>>> {
    let mut tasks = Vec::new();
    for Order { key, item } in orders {
        let work = once.key(format!("{name}/{customer}"), key).input(&item);
        // With a task for each order, even a panic does not block the others.
        tasks.push(tokio::spawn(work.run(async move |_| book(item).await)));
    }
    let mut results = Vec::new();
    for task in tasks {
        results.push(match task.await {
            Ok(Ok(booked)) => Ok(booked.into_result()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_panic) => Err("the booking was interrupted".to_owned()),
        });
    }
    Json(results)
}

/// `name`, such as "batch", keeps these keys apart from those of other routes.
pub fn app(once: Once, name: &'static str) -> Router {
    Router::new().route("/orders", post(create_orders)).with_state((once, name))
}
