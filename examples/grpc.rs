//! The layer in front of a tonic service. A retried charge is replayed with its trailers.
//!
//! This crate does not depend on tonic, so the example runs as a separate project. Start in the crate's folder:
//!
//! ```sh
//! crate=$PWD; cd "$(mktemp -d)"; cargo init --name grpc
//! cp "$crate/examples/grpc.rs" src/main.rs
//! cargo add tower-idempotency --path "$crate"
//! cargo add axum@0.8 http prost@0.14 tonic@0.14 tonic-prost@0.14 tower@0.5 tracing-subscriber
//! cargo add tokio --features full
//! cargo run
//! ```
//!
//! The server and a client run in one process. The client sends a charge, its retry, four invalid calls, a call that
//! fails and a read, and then the example ends. The key is sent in the metadata entry `idempotency-key`. The messages
//! and methods are handwritten, so the example needs no code generation. With generated code, [`routes`] is
//! `Routes::new(PaymentsServer::new(..))`.

use std::{
    error::Error,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use axum::{
    Router, extract,
    routing::{post, post_service},
};
use http::{HeaderValue, Response, header, request, uri::PathAndQuery};
use tokio::net::TcpListener;
use tonic::{
    Code, Request, Status, client, server,
    service::Routes,
    transport::{Channel, Endpoint, Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tower_idempotency::{IdempotencyLayer, MemoryStore, Scope};

/// The method `rpc Charge(ChargeRequest) returns (ChargeReply)` of the service `payments.v1.Payments`.
const CHARGE: &str = "/payments.v1.Payments/Charge";
/// The method `rpc Quote(ChargeRequest) returns (ChargeReply)`, which only reads.
const QUOTE: &str = "/payments.v1.Payments/Quote";
/// The amount whose write fails.
const UNLUCKY: u64 = 13;

#[derive(Clone, PartialEq, prost::Message)]
struct ChargeRequest {
    /// In the currency's minor unit, such as cents.
    #[prost(uint64, tag = "1")]
    amount: u64,
    #[prost(string, tag = "2")]
    currency: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChargeReply {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    amount: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init(); // In a filter, keep `tower_idempotency=warn`.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let layer = IdempotencyLayer::new(MemoryStore::new()).grpc().recommended().require_key().scope_async(authenticate);
    let server = Server::builder().add_routes(guard(routes(), &[CHARGE], &layer));
    let server = |stop| server.serve_with_incoming_shutdown(TcpIncoming::from(listener), stop);

    // This server stops when its own client is done. A real server waits for SIGTERM instead, as `axum.rs` does.
    let mut called = Ok(());
    let signal = async { called = call(address).await };
    let left = layer.serve_until(signal, Duration::from_secs(20), server).await?;
    called?;
    match left {
        0 => Ok(()),
        left => Err(format!("{left} runs or store writes are unfinished").into()),
    }
}

/// Guards only the methods that write. Every call is a POST, so a layer around the server would demand a key for reads.
/// The other methods pass without `authenticate`, and have to check their caller themselves.
fn guard(routes: Routes, writes: &[&str], layer: &IdempotencyLayer<MemoryStore>) -> Routes {
    let all = routes.into_axum_router();
    let guarded = post_service(all.clone()).layer(layer.clone());
    let router = writes.iter().fold(Router::new(), |router, method| router.route(method, guarded.clone()));
    Routes::from(router.fallback_service(all))
}

/// Authenticates the caller before each run and each replay. A real service would look up or verify the token.
async fn authenticate(head: request::Parts) -> Result<Scope, Response<tonic::body::Body>> {
    match head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes) {
        Some(b"Bearer anna") => Ok(Scope::new("Anna")),
        _ => Err(Status::unauthenticated("unknown token").into_http()),
    }
}

/// The server's side: one method that charges, and one that reads.
fn routes() -> Routes {
    let grpc = || server::Grpc::new(ProstCodec::<ChargeReply, ChargeRequest>::new());
    let charge = post(async move |request: extract::Request| grpc().unary(service_fn(charge), request).await);
    let quote = post(async move |request: extract::Request| grpc().unary(service_fn(quote), request).await);
    Routes::from(Router::new().route(CHARGE, charge).route(QUOTE, quote))
}

async fn quote(request: Request<ChargeRequest>) -> Result<tonic::Response<ChargeReply>, Status> {
    Ok(tonic::Response::new(ChargeReply { id: String::new(), amount: request.get_ref().amount }))
}

/// An ordinary handler. A retry gets its reply or its `Internal` error, and does not run it again.
async fn charge(request: Request<ChargeRequest>) -> Result<tonic::Response<ChargeReply>, Status> {
    let ChargeRequest { amount, currency } = request.into_inner();
    // This code releases the key, so that the client can correct its request. Return it only before the first write.
    if amount == 0 {
        return Err(Status::invalid_argument("the amount must be above 0"));
    }
    let id = insert_charge(amount, &currency).await?;
    Ok(tonic::Response::new(ChargeReply { id, amount }))
}

/// Stands for a write to your database, which can take effect although it fails.
async fn insert_charge(amount: u64, currency: &str) -> Result<String, Status> {
    static ROWS: AtomicU64 = AtomicU64::new(1);
    println!("  database: inserting {amount} {currency}");
    let row = ROWS.fetch_add(1, Ordering::Relaxed);
    if amount == UNLUCKY { Err(Status::internal("the connection broke")) } else { Ok(format!("ch_{row}")) }
}

/// The client's side: a charge, its retry, four invalid calls, a call that fails and a read.
async fn call(address: SocketAddr) -> Result<(), Box<dyn Error>> {
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
    let mut payments = client::Grpc::new(channel);

    let first = send(&mut payments, "anna", Some("invoice-17"), 1999).await?;
    println!("first:    {:?}", first.get_ref());
    assert!(!first.metadata().contains_key("idempotent-replayed"));
    assert_eq!(first.metadata().get("grpc-status").unwrap(), "0");

    let retry = send(&mut payments, "anna", Some("invoice-17"), 1999).await?;
    println!("retry:    {:?}, {:?}", retry.get_ref(), retry.metadata());
    assert_eq!(retry.get_ref(), first.get_ref());
    assert_eq!(retry.metadata().get("idempotent-replayed").unwrap(), "true");
    // The status arrived as a trailer both times, after the message.
    assert_eq!(retry.metadata().get("grpc-status").unwrap(), "0");

    let other = send(&mut payments, "anna", Some("invoice-17"), 2999).await.unwrap_err();
    println!("mismatch: {:?}, {}", other.code(), other.message());
    assert_eq!(other.code(), Code::InvalidArgument);
    // The name tells the client that this is no validation error, and that the first call may have succeeded.
    assert_eq!(other.metadata().get("idempotency-rejection").unwrap(), "key-reused");

    let zero = send(&mut payments, "anna", Some("invoice-18"), 0).await.unwrap_err();
    println!("invalid:  {:?}, {}", zero.code(), zero.message());
    assert_eq!(zero.code(), Code::InvalidArgument);
    assert!(!zero.metadata().contains_key("idempotency-rejection"));
    // Nothing was charged, so the key was released, and the corrected request can use it.
    assert_eq!(send(&mut payments, "anna", Some("invoice-18"), 500).await?.get_ref().amount, 500);

    let bare = send(&mut payments, "anna", None, 500).await.unwrap_err();
    println!("no key:   {:?}, {}", bare.code(), bare.message());
    assert_eq!(bare.code(), Code::InvalidArgument);

    let stranger = send(&mut payments, "expired", Some("invoice-17"), 1999).await.unwrap_err();
    println!("stranger: {:?}, {}", stranger.code(), stranger.message());
    assert_eq!(stranger.code(), Code::Unauthenticated);

    for is_retry in [false, true] {
        let failed = send(&mut payments, "anna", Some("invoice-19"), UNLUCKY).await.unwrap_err();
        println!("failed:   {:?}, {}", failed.code(), failed.message());
        // The row may exist, so the retry gets the stored error instead of inserting another.
        assert_eq!((failed.code(), failed.metadata().contains_key("idempotent-replayed")), (Code::Internal, is_retry));
    }

    payments.ready().await?;
    let request = Request::new(ChargeRequest { amount: 500, currency: "eur".to_owned() });
    let quote = payments.unary(request, PathAndQuery::from_static(QUOTE), ProstCodec::<_, ChargeReply>::new()).await?;
    println!("read:     {:?}", quote.get_ref());
    Ok(())
}

async fn send(
    payments: &mut client::Grpc<Channel>,
    token: &str,
    key: Option<&str>,
    amount: u64,
) -> Result<tonic::Response<ChargeReply>, Box<Status>> {
    let mut request = Request::new(ChargeRequest { amount, currency: "eur".to_owned() });
    let token = format!("Bearer {token}").parse();
    let token = token.map_err(|_| Status::invalid_argument("the token does not fit into metadata"))?;
    request.metadata_mut().insert("authorization", token);
    if let Some(key) = key {
        let key = key.parse().map_err(|_| Status::invalid_argument("the key does not fit into metadata"))?;
        request.metadata_mut().insert("idempotency-key", key);
    }
    payments.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = ProstCodec::<ChargeRequest, ChargeReply>::new();
    Ok(payments.unary(request, PathAndQuery::from_static(CHARGE), codec).await?)
}
