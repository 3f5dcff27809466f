//! A tonic service that charges at a gateway, and what its tests share.

mod generated {
    use super::{ChargeReply, ChargeRequest};

    include!(concat!(env!("OUT_DIR"), "/payments.v1.Payments.rs"));
    include!(concat!(env!("OUT_DIR"), "/payments.v1.Prices.rs"));
}

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::{net::TcpListener, sync::watch, time::timeout};
use tonic::{
    Code, Request, Response, Status,
    metadata::MetadataMap,
    service::Routes,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, StepError};

pub use self::generated::{
    payments_client::PaymentsClient,
    payments_server::{Payments, PaymentsServer},
    prices_client::PricesClient,
    prices_server::{Prices, PricesServer},
};
use crate::recipes::tonic_interceptor::Caller;

pub const CHARGE: &str = "/payments.v1.Payments/Charge";
/// The gateway declines this amount.
pub const DECLINED: u64 = 402;
/// Only a hang takes this long.
pub const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChargeRequest {
    #[prost(uint64, tag = "1")]
    pub amount: u64,
    #[prost(string, tag = "2")]
    pub request_id: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChargeReply {
    #[prost(string, tag = "1")]
    pub id: String,
}

/// Counts every charge, even if its key is repeated. It is also the service for the layer.
#[derive(Clone, Default)]
pub struct Gateway(watch::Sender<Ledger>);

#[derive(Default)]
struct Ledger {
    charges: usize,
    is_held: bool,
    /// How the next runs end after their charge, last first.
    failures: Vec<Failure>,
}

pub enum Failure {
    Status(Code),
    Panic,
}

impl Gateway {
    pub fn charges(&self) -> usize {
        self.0.borrow().charges
    }

    /// Makes each charge wait for [`release`](Self::release).
    pub fn hold(&self) {
        self.0.send_modify(|ledger| ledger.is_held = true);
    }

    pub fn release(&self) {
        self.0.send_modify(|ledger| ledger.is_held = false);
    }

    pub fn fail_after_charge(&self, failure: Failure) {
        self.0.send_modify(|ledger| ledger.failures.push(failure));
    }

    pub async fn has_charged(&self) {
        self.wait_for(|ledger| ledger.charges > 0).await;
    }

    /// Returns the number of the charge.
    pub async fn debit(&self) -> usize {
        self.0.send_modify(|ledger| ledger.charges += 1);
        let number = self.charges();
        self.wait_for(|ledger| !ledger.is_held).await;
        number
    }

    /// The work of the recipe with `Once`.
    pub async fn charge(
        &self,
        attempt: Attempt,
        message: ChargeRequest,
    ) -> Result<Result<ChargeReply, Status>, Status> {
        let number = attempt.step("charge", async |_| Ok(self.debit().await)).await;
        let number = number.map_err(|error: StepError<Status>| Status::unavailable(error.to_string()))?;
        let mut failure = None;
        self.0.send_modify(|ledger| failure = ledger.failures.pop());
        match failure {
            Some(Failure::Status(code)) => Err(Status::new(code, "the database is down")),
            Some(Failure::Panic) => panic!("the handler has a bug"),
            None if message.amount == DECLINED => {
                Ok(Err(Status::with_details(Code::Aborted, "declined", "why".into())))
            }
            None => Ok(Ok(ChargeReply { id: format!("ch_{number}") })),
        }
    }

    async fn wait_for(&self, condition: impl Fn(&Ledger) -> bool) {
        timeout(PATIENCE, self.0.subscribe().wait_for(condition)).await.unwrap().unwrap();
    }
}

#[tonic::async_trait]
impl Payments for Gateway {
    async fn charge(&self, request: Request<ChargeRequest>) -> Result<Response<ChargeReply>, Status> {
        let attempt = request.extensions().get::<Attempt>().unwrap().clone();
        Gateway::charge(self, attempt, request.into_inner()).await?.map(Response::new)
    }
}

#[tonic::async_trait]
impl Prices for Gateway {
    async fn quote(&self, _: Request<ChargeRequest>) -> Result<Response<ChargeReply>, Status> {
        Ok(Response::new(ChargeReply { id: "quote".to_owned() }))
    }
}

/// An interceptor whose tokens are the names of its users.
pub fn authenticate(mut request: Request<()>) -> Result<Request<()>, Status> {
    let token = request.metadata().get("authorization").ok_or_else(|| Status::unauthenticated("no token"))?;
    let caller = Caller(token.to_str().unwrap().to_owned());
    request.extensions_mut().insert(caller);
    Ok(request)
}

/// A layer in plain mode that gives all callers the same scope.
pub fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).store_timeout(PATIENCE).grpc().scope(|_| Some("anna".into()))
}

pub fn behind(layer: IdempotencyLayer<MemoryStore>, routes: Routes) -> Routes {
    routes.into_axum_router().layer(layer).into()
}

pub async fn serve(routes: Routes) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(TcpIncoming::from(listener)));
    address
}

pub fn endpoint(port: u16) -> Endpoint {
    Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap()
}

pub fn message(amount: u64) -> ChargeRequest {
    ChargeRequest { amount, request_id: "k".to_owned(), labels: BTreeMap::new() }
}

/// Returns a request that has its key both in the metadata and in the message.
pub fn request(user: &str, amount: u64) -> Request<ChargeRequest> {
    let mut request = Request::new(message(amount));
    request.metadata_mut().insert("authorization", user.parse().unwrap());
    request.metadata_mut().insert("idempotency-key", "k".parse().unwrap());
    request
}

pub fn is_replay(metadata: &MetadataMap) -> bool {
    metadata.contains_key("idempotent-replayed")
}

/// Returns the code of an error, and the name of its rejection.
pub fn rejection(status: &Status) -> (Code, Option<&str>) {
    (status.code(), status.metadata().get("idempotency-rejection").map(|name| name.to_str().unwrap()))
}
