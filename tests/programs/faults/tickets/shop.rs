//! An instance of the shop in `examples/tickets`, on PostgreSQL or MariaDB. It runs in a separate process.
//!
//! The handler is the example's, except that it takes its key from the header and has no rounds. `examples::shoppers`
//! tests rounds. The handler also reports its progress to the gateway, so that a fault can be injected at each point.

use std::{env, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{
    BoxError, Json, Router,
    extract::{FromRequestParts, State},
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use serde::{Deserialize, Serialize};
use sqlx::{Database, MySql, Pool, Postgres, pool::PoolOptions, query, query_scalar};
use tokio::net::TcpListener;
use tower_idempotency::{Attempt, IdempotencyLayer, MySqlStore, OnAbandoned, PostgresStore, StepError, Store};

use crate::faults::{
    fleet::ARGUMENTS,
    gateway::{Action, Caller, Point},
};

pub(super) const TEST: &str = "faults::tickets::shop::child_process_serves";

/// How the response begins if the handler's decision could not read the seats.
const CHECK_FAILED: &str = "cannot read the seats";

const SETUP: &str = "TEST_SETUP";

/// The pool is always full, as under load. So after a switchover it has no room for a connection to the new primary.
pub(super) const CONNECTIONS: u32 = 5;

/// How the layer is set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Setup {
    Readme,
    /// The store has a pool of its own. It closes the idle connections of its pool if it borrows a read-only one, as it
    /// does by chance on a busy machine. That would hide a `commit` that cannot leave an old primary by itself.
    TwoPools,
    /// The gateway takes no keys, so the layer has `OnAbandoned::Refuse`.
    Refuse,
    /// A plain layer around it has a record of its own in the same store.
    BehindNoScope,
}

impl Setup {
    pub(super) fn variable(self) -> (&'static str, String) {
        (SETUP, serde_json::to_string(&self).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a part of other tests"]
async fn child_process_serves() {
    // MariaDB lets `root` write to a read-only server.
    let url = env::var(ARGUMENTS).unwrap().lines().nth(1).unwrap().replace("//root@", "//shop@");
    let setup = serde_json::from_str(&env::var(SETUP).unwrap()).unwrap();
    macro_rules! serve_on {
        ($store:ident) => {{
            let options = PoolOptions::new().min_connections(CONNECTIONS).max_connections(CONNECTIONS);
            let connect = async || options.clone().connect_with($store::options(&url).unwrap()).await.unwrap();
            let pool = connect().await;
            let store = $store::new(if setup == Setup::TwoPools { connect().await } else { pool.clone() });
            store.migrate_receipts().await.unwrap();
            serve(setup, Arc::new(store), Box::new(pool)).await
        }};
    }
    if url.starts_with("postgres") { serve_on!(PostgresStore) } else { serve_on!(MySqlStore) }
}

async fn serve(setup: Setup, store: Arc<dyn Store>, seats: Box<dyn Seats>) {
    let shop: &'static TicketShop = Box::leak(Box::new(TicketShop { gateway: Caller::of_this_instance(), seats }));
    let plain = || IdempotencyLayer::new(Arc::clone(&store)).lease(Duration::from_secs(1));
    let layer = plain()
        .resumable()
        .require_key()
        .scope_from((), |User(id)| id)
        .recover_from("order", move |attempt, order| fulfil(attempt, shop, order))
        .recover_after(Duration::from_millis(100));
    // By default, the outer layer would block a retry that only the inner layer knows to be safe.
    let outer = plain().on_abandoned(OnAbandoned::Rerun);
    let app = Router::new().route("/tickets", post(buy));
    let app = match setup {
        Setup::Readme | Setup::TwoPools => app.route_layer(layer),
        Setup::Refuse => app.route_layer(layer.on_abandoned(OnAbandoned::Refuse)),
        Setup::BehindNoScope => app.route_layer(layer).route_layer(outer),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening on http://{}", listener.local_addr().unwrap());
    axum::serve(listener, app.with_state(shop)).await.unwrap();
}

type Reply = Result<(StatusCode, String), AnyError>;

async fn buy(
    attempt: Attempt,
    State(shop): State<&'static TicketShop>,
    Json((number, show)): Json<(usize, i64)>,
) -> Reply {
    let check = async || shop.seats.check(number, show).await.map_err(|error| format!("{CHECK_FAILED}: {error}"));
    match attempt.decide("order", check).await? {
        Some(order) => fulfil(attempt, shop, order).await,
        None => Ok((StatusCode::CONFLICT, "sold out".into())),
    }
}

async fn fulfil(attempt: Attempt, shop: &'static TicketShop, order: Order) -> Reply {
    let call = |action| shop.gateway.call(&attempt, order.number, action);
    let charge = attempt.step("charge", |key| call(Action::Charge(key))).await?;
    if charge.is_empty() {
        return Ok((StatusCode::PAYMENT_REQUIRED, "declined".into()));
    }
    call(Action::Reach(Point::Paid)).await?;
    let booked = shop.seats.book(&attempt, &shop.gateway, &order, &charge).await?;
    call(Action::Reach(Point::Decided)).await?;
    if let Err(SoldOut) = booked {
        attempt.step("refund", |key| call(Action::Refund { key, charge })).await?;
        return Ok((StatusCode::CONFLICT, "sold out, and refunded".into()));
    }
    Ok((StatusCode::CREATED, charge))
}

/// The state of the handler and of its recovery.
struct TicketShop {
    gateway: Caller,
    seats: Box<dyn Seats>,
}

#[derive(Serialize, Deserialize)]
struct Order {
    /// What the gateway knows it by.
    number: usize,
    show: i64,
}

#[derive(Serialize, Deserialize)]
struct SoldOut;

type Booked = Result<Result<(), SoldOut>, StepError<BoxError>>;

#[async_trait]
trait Seats: Send + Sync {
    async fn check(&self, number: usize, show: i64) -> sqlx::Result<Option<Order>>;

    async fn book(&self, attempt: &Attempt, gateway: &Caller, order: &Order, charge: &str) -> Booked;
}

macro_rules! seats {
    ($database:ty, $first:literal, $second:literal) => {
        #[async_trait]
        impl Seats for Pool<$database> {
            async fn check(&self, number: usize, show: i64) -> sqlx::Result<Option<Order>> {
                let open = query_scalar(concat!("select id from shows where seats > 0 and id = ", $first));
                Ok(open.bind(show).fetch_optional(self).await?.map(|show| Order { number, show }))
            }

            async fn book(&self, attempt: &Attempt, gateway: &Caller, order: &Order, charge: &str) -> Booked {
                let book = async |tx: &mut <$database as Database>::Connection| {
                    let insert = query(concat!("insert into payments values (", $first, ", ", $second, ")"));
                    insert.bind(charge).bind(order.show).execute(&mut *tx).await?;
                    let take = query(concat!("update shows set seats = seats - 1 where seats > 0 and id = ", $first));
                    let taken = take.bind(order.show).execute(tx).await?.rows_affected();
                    gateway.call(attempt, order.number, Action::Reach(Point::Booked)).await?;
                    Ok::<_, BoxError>(if taken == 1 { Ok(()) } else { Err(SoldOut) })
                };
                attempt.commit("book", self, book).await
            }
        }
    };
}

seats!(MySql, "?", "?");
seats!(Postgres, "$1", "$2");

/// A caller, whose token is its ID.
struct User(String);

impl FromRequestParts<()> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, (): &()) -> Result<Self, StatusCode> {
        let token = head.headers.get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        token.map(|token| Self(token.to_owned())).ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// Turns every unexpected error into a 500, whose text a failed campaign shows.
struct AnyError(String);

impl<E: std::fmt::Display> From<E> for AnyError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

impl IntoResponse for AnyError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, self.0).into_response()
    }
}
