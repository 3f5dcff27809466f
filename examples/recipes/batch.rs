//! A batch with a key for each item, so that a retry runs only the failed items. `book` stands for your work.
//!
//! Leave the route outside the idempotency layer, which would replay the errors, because they have the status 200.

use axum::{Extension, Json, Router, extract::State, routing::post};
use futures_util::future::join_all;
use serde::Deserialize;
use tower_idempotency::Once;

#[derive(Deserialize)]
struct Order { key: String, item: String }

/// Your authentication adds this to the request.
#[derive(Clone)]
struct Customer(u64);

/// Returns the booking number or the error for each order.
async fn create_orders(
    State((once, name)): State<(Once, &'static str)>,
    Extension(Customer(customer)): Extension<Customer>,
    Json(orders): Json<Vec<Order>>,
) -> Json<Vec<Result<u64, String>>> {
    let bookings = orders.into_iter().map(async |Order { key, item }| {
        let work = once.key(format!("{name}/{customer}"), key).input(&item);
        let booked = work.run(async move |_| book(item).await).await;
        booked.map(|booked| booked.into_result()).map_err(|error| error.to_string())
    });
    Json(join_all(bookings).await)
}

/// `name`, such as "batch", keeps these keys apart from those of other routes.
fn app(once: Once, name: &'static str) -> Router {
    Router::new().route("/orders", post(create_orders)).with_state((once, name))
}
