//! A resumable tonic service on PostgreSQL with the default lease, in a process that a test can kill.

use std::{env, time::Duration};

use axum::{Router, extract, routing::post};
use sqlx::{PgPool, postgres::PgPoolOptions};
use support::{
    example::Running,
    process,
    sockets::{Http, Version},
};
use tokio::net::TcpListener;
use tonic::{
    Request, Response, Status,
    server::Grpc,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore, StepError};

/// Its request is the name of an order, and its reply is the order's row.
pub(super) const CHARGE: &str = "/payments.v1.Payments/Charge";

const DATABASE: &str = "GRPC_DATABASE_URL";
const GATEWAY: &str = "GRPC_GATEWAY_URL";

/// The process prints its address, and then the name of each rejection.
pub(super) fn start(database: &str, gateway: &str) -> Running {
    Running::start_quietly(
        process::command("grpc::server::child_process_serves").env(DATABASE, database).env(GATEWAY, gateway),
    )
}

#[tokio::test]
#[ignore = "a process that other tests start"]
async fn child_process_serves() {
    let url = env::var(DATABASE).unwrap();
    let store = PostgresStore::connect(&url).await.unwrap();
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(5)).connect_lazy(&url).unwrap();
    let layer = IdempotencyLayer::new(store).grpc().resumable().require_key().scope(|_| Some("anna".into()));
    let layer = layer.rejection_response(|rejection, _| println!("{}", rejection.name()));
    let method = post(async move |request: extract::Request| {
        let charge = service_fn(move |request| charge(pool.clone(), request));
        Grpc::new(ProstCodec::default()).unary(charge, request).await
    });
    let routes = Routes::from(Router::new().route(CHARGE, method).layer(layer));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("listening on {}", listener.local_addr().unwrap());
    Server::builder().add_routes(routes).serve_with_incoming(TcpIncoming::from(listener)).await.unwrap();
}

async fn charge(pool: PgPool, request: Request<String>) -> Result<Response<String>, Status> {
    let attempt = request.extensions().get::<Attempt>().unwrap().clone();
    let order = request.into_inner();
    let pay = async |key: String| {
        tell_gateway("charging", &order, &key).await;
        Ok(())
    };
    attempt.step("charge", pay).await.map_err(status)?;
    tell_gateway("charged", &order, "").await;

    let lookup = attempt.decide("price", || sqlx::query_scalar::<_, i32>("select 1999").fetch_one(&pool)).await;
    if lookup.is_err() {
        tell_gateway("failed", &order, "").await;
    }
    let price = lookup.map_err(status)?;
    let insert = "insert into orders (name, price) values ($1, $2) returning id";
    let name = order.clone();
    let book = attempt.commit("book", &pool, async move |tx| {
        sqlx::query_scalar::<_, i32>(insert).bind(name).bind(price).fetch_one(tx).await
    });
    let id = book.await.map_err(status)?;
    tell_gateway("booked", &order, "").await;
    Ok(Response::new(format!("row {id}")))
}

async fn tell_gateway(stage: &str, order: &str, key: &str) {
    let request = http::Request::post(format!("{}/{stage}/{order}", env::var(GATEWAY).unwrap()));
    let request = request.body(key.to_owned().into()).unwrap();
    assert!(Http::new(Version::Http1).send(request).await.unwrap().status.is_success());
}

/// Sends a database error as `INTERNAL`, as most services do.
fn status(error: StepError<sqlx::Error>) -> Status {
    match error {
        StepError::Lost | StepError::Store(_) => Status::unavailable("retry with the same key"),
        other => Status::internal(other.to_string()),
    }
}
