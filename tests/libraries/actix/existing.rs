//! The service of `examples/recipes/wallet.rs` on actix-web.

#[allow(dead_code, reason = "the tests of the axum version use the rest")]
#[path = "../drivers/existing/gateway.rs"]
mod gateway;

use std::future::{Ready, ready};

use actix_web::{
    App, FromRequest, HttpRequest, HttpResponse, ResponseError,
    dev::Payload,
    test::{self, TestRequest},
    web::{Data, Json, ServiceConfig, post},
};
use serde_json::{Value, json};
use sqlx_0_8 as sqlx;
use uuid::Uuid;

use self::gateway::{Charge, Fault, Gateway};
use crate::{
    example::Database,
    support::{Response, Server, eventually, serve},
};

include!("existing/guide.rs");
include!("../drivers/existing/service.rs");
include!("../drivers/existing/shared.rs");

const ORDER: &str = r#"{"email":"anna@example.com","cents":100}"#;

impl FromRequest for User {
    type Error = ApiError;
    type Future = Ready<Result<Self, ApiError>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        let id = request.headers().get("authorization").and_then(|id| id.to_str().ok()?.parse().ok());
        ready(id.map(|id| Self { id }).ok_or(ApiError::Forbidden))
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

impl ResponseError for ApiError {
    fn error_response(&self) -> HttpResponse {
        match self {
            Self::LowBalance => HttpResponse::UnprocessableEntity().finish(),
            Self::Forbidden => HttpResponse::Forbidden().finish(),
            Self::BadRequest(text) => HttpResponse::BadRequest().body(text.clone()),
            Self::Gateway(503, _) => HttpResponse::ServiceUnavailable().finish(),
            Self::Gateway(..) | Self::Timeout => HttpResponse::BadGateway().finish(),
            Self::Database(error) => HttpResponse::InternalServerError().body(error.to_string()),
        }
    }
}

#[actix_web::test]
async fn each_route_replays_its_response() {
    let shop = WalletShop::open().await;
    let customer = new_customer(&shop.pool).await;
    for (path, body) in
        [("/transfers", "100"), ("/payments", ORDER), ("/checkouts", ORDER), ("/payouts", &payout(customer))]
    {
        let key = Some(&path[1..]);
        let first = shop.post(customer, path, key, body).await;
        assert_eq!((first.status, shop.post(customer, path, key, body).await.replayed()), (200, Some(&*first.body)));
    }
    assert_eq!((shop.gateway.charges().len(), shop.books(customer).await), (1, (0, 100)));
}

#[actix_web::test]
async fn a_payout_without_a_key_is_rejected_in_the_error_format_of_the_service() {
    let shop = WalletShop::open().await;
    let customer = new_customer(&shop.pool).await;
    let response = shop.post(customer, "/payouts", None, &payout(customer)).await;
    let body: Value = response.body.parse().unwrap();
    assert_eq!((response.status, response.values("content-type")), (400, vec!["application/json"]));
    assert_eq!((&body["code"], body["error"].is_string()), (&json!("key-missing"), true));
    assert_eq!(shop.books(customer).await, (100, 0));
    assert_eq!(shop.post(customer, "/payments", None, ORDER).await.status, 200);
}

#[actix_web::test]
async fn two_customers_with_one_key_each_get_one_payout_of_their_balance() {
    let shop = WalletShop::open().await;
    for _ in 0..2 {
        let customer = new_customer(&shop.pool).await;
        let (first, second) = tokio::join!(shop.pay_out(customer, "a"), shop.pay_out(customer, "b"));
        assert_eq!((first.min(second), first.max(second), shop.books(customer).await), (200, 422, (0, 100)));
    }
}

#[actix_web::test]
async fn the_recovery_finishes_a_payment_and_a_payout_that_nobody_retries() {
    let mut shop = WalletShop::open().await;
    let customer = new_customer(&shop.pool).await;
    shop.gateway.ledger().fault = Some(Fault::Down);
    assert_eq!(shop.post(customer, "/payments", Some("payment"), ORDER).await.status, 503);
    assert_eq!(shop.pay_out(customer, "payout").await, 503);
    shop.gateway.ledger().fault = None;
    assert_eq!((shop.pay_out(customer, "new-key").await, shop.books(customer).await), (422, (0, 0)));

    let age = "update idempotency_keys set lease_until = now() - interval '1 hour'";
    sqlx::raw_sql(age).execute(&shop.pool).await.unwrap();
    shop.server = start(&shop.database, &shop.pool, &shop.gateway).await;
    let open = || sqlx::query_scalar::<_, i64>("select count(*) from idempotency_keys where status = 'STARTED'");
    eventually(async || open().fetch_one(&shop.pool).await.unwrap() == 0).await;

    let [reference] = &shop.gateway.charges()[..] else { panic!("not one charge") };
    assert_eq!((count_payments(&shop.pool, reference).await, shop.books(customer).await), (1, (0, 100)));
    let late = shop.post(customer, "/payouts", Some("payout"), &payout(customer)).await;
    assert_eq!((late.status, late.replayed().is_some()), (200, true));
}

#[tokio::test]
async fn the_crash_test_of_the_page_passes() {
    let (_database, pool) = create_tables().await;
    no_crash_charges_twice_or_loses_a_payment(pool).await;
}

fn payment_request(key: &str) -> TestRequest {
    let request = TestRequest::post().uri("/payments").insert_header(("content-type", "application/json"));
    request.insert_header(("authorization", "1")).insert_header(("idempotency-key", key)).set_payload(ORDER)
}

async fn create_tables() -> (Database, PgPool) {
    let database = Database::new().await;
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
    PostgresStore::connect(&database.url).await.unwrap().migrate_receipts().await.unwrap();
    (database, pool)
}

/// Starts a server whose workers share one layer, and each have their own pool.
async fn start(database: &Database, pool: &PgPool, gateway: &Gateway) -> Server {
    let state = AppState { pool: pool.clone(), gateway: gateway.clone() };
    let layer = idempotency(state.clone(), PostgresStore::connect(&database.url).await.unwrap());
    let url = database.url.clone();
    serve(move |app| {
        routes(app, AppState { pool: PgPool::connect_lazy(&url).unwrap(), ..state.clone() }, layer.clone());
    })
}

/// The recipe's server, with its database and its gateway.
struct WalletShop {
    server: Server,
    gateway: Gateway,
    pool: PgPool,
    database: Database,
}

impl WalletShop {
    async fn open() -> Self {
        let (database, pool) = create_tables().await;
        let gateway = Gateway::default();
        Self { server: start(&database, &pool, &gateway).await, gateway, pool, database }
    }

    async fn post(&self, customer: i64, path: &str, key: Option<&str>, body: &str) -> Response {
        let key = key.map(|key| format!("idempotency-key: {key}\r\n")).unwrap_or_default();
        let headers = format!("authorization: {customer}\r\ncontent-type: application/json\r\n{key}");
        self.server.post(path, &headers, body).await
    }

    async fn pay_out(&self, customer: i64, key: &str) -> u16 {
        self.post(customer, "/payouts", Some(key), &payout(customer)).await.status
    }

    async fn books(&self, customer: i64) -> (i64, i64) {
        balance_and_sent(&self.pool, &self.gateway, customer).await
    }
}
