//! The `grpc` preset without further options, on a handler without steps. `once.rs` has the compressed replies.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Router, body::Body, middleware::map_response};
use http::Uri;
use http_body_util::BodyExt;
use tokio::time::{sleep, timeout};
use tonic::{
    Code, Request, Response, Status,
    client::Grpc,
    service::{InterceptorLayer, Routes},
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;
use tower_idempotency::{
    IdempotencyLayer, MemoryStore, Store,
    testing::{Fault, Faulty, Operation},
};

use crate::payments::*;

/// The handler panics after it has charged this amount.
const PANICS: u64 = 500;

const BLOCKED: (Code, Option<&str>) = (Code::FailedPrecondition, Some("outcome-unknown"));
const IN_DOUBT: (Code, Option<&str>) = (Code::Unavailable, Some("outcome-unknown"));

struct Plain(Gateway);

#[tonic::async_trait]
impl Payments for Plain {
    async fn charge(&self, request: Request<ChargeRequest>) -> Result<Response<ChargeReply>, Status> {
        let number = self.0.debit().await;
        assert_ne!(request.get_ref().amount, PANICS, "the handler has a bug");
        Ok(Response::new(ChargeReply { id: format!("ch_{number}") }))
    }
}

fn routes(gateway: &Gateway) -> Router {
    Routes::new(PaymentsServer::new(Plain(gateway.clone()))).into_axum_router()
}

fn preset<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).grpc()
}

async fn start(routes: Router, layer: IdempotencyLayer<impl Store>) -> Endpoint {
    endpoint(serve(routes.layer(layer).into()).await.port())
}

async fn client(routes: Router, layer: IdempotencyLayer<impl Store>) -> PaymentsClient<Channel> {
    PaymentsClient::new(start(routes, layer).await.connect_lazy())
}

#[tokio::test]
async fn after_a_panic_in_tonic_the_retry_is_blocked() {
    let gateway = Gateway::default();
    let mut client = client(routes(&gateway), preset(MemoryStore::new())).await;
    client.charge(request("anna", PANICS)).await.unwrap_err();
    assert_eq!(rejection(&client.charge(request("anna", PANICS)).await.unwrap_err()), BLOCKED);
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn after_a_broken_reply_the_retry_is_blocked() {
    let gateway = Gateway::default();
    let breaks = map_response(async |response: http::Response<Body>| {
        response.map(|body| Body::new(body.with_trailers(async { Some(Err(axum::Error::new("broken"))) })))
    });
    let mut client = client(routes(&gateway).layer(breaks), preset(MemoryStore::new())).await;
    client.charge(request("anna", 7)).await.unwrap_err();
    assert_eq!(rejection(&client.charge(request("anna", 7)).await.unwrap_err()), IN_DOUBT);
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn after_a_crash_a_tonic_client_gets_unavailable_and_later_failed_precondition() {
    let gateway = Gateway::default();
    gateway.hold();
    let store = Arc::new(MemoryStore::new());
    let link = Arc::new(Faulty::new(Arc::clone(&store)));
    let lease = Duration::from_secs(2);
    let mut crashed = client(routes(&gateway), preset(Arc::clone(&link)).lease(lease)).await;
    let mut other = client(routes(&gateway), preset(store).lease(lease)).await;
    tokio::spawn(async move { crashed.charge(request("anna", 7)).await });
    gateway.has_charged().await;
    link.fail_all(Operation::Renew, Fault::BeforeEffect);

    for expected in [IN_DOUBT, BLOCKED] {
        let retries = async {
            while rejection(&other.charge(request("anna", 7)).await.unwrap_err()) != expected {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(PATIENCE, retries).await.unwrap_or_else(|_| panic!("no retry gets {expected:?}"));
    }
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn unauthenticated_from_an_inner_interceptor_is_not_stored() {
    let routes = routes(&Gateway::default()).layer(InterceptorLayer::new(authenticate));
    let mut client = client(routes, preset(MemoryStore::new())).await;
    let mut without_token = request("anna", 7);
    without_token.metadata_mut().remove("authorization");
    assert_eq!(rejection(&client.charge(without_token).await.unwrap_err()), (Code::Unauthenticated, None));
    assert_eq!(client.charge(request("anna", 7)).await.unwrap().get_ref().id, "ch_1");
}

#[tokio::test]
async fn without_a_scope_another_tenant_or_domain_gets_no_replay_on_tonic() {
    let server = start(routes(&Gateway::default()), preset(MemoryStore::new())).await;
    let charge = async |origin, tenant: &str| {
        // The origin only sets `:authority`. The connection still goes to the server above.
        let channel = server.clone().origin(Uri::from_static(origin)).connect_lazy();
        let mut request = request("anna", 7);
        request.metadata_mut().insert("x-org-id", tenant.parse().unwrap());
        PaymentsClient::new(channel).charge(request).await
    };
    charge("http://a.example", "1").await.unwrap();
    for (origin, tenant) in [("http://a.example", "2"), ("http://b.example", "1")] {
        let rejected = charge(origin, tenant).await.unwrap_err();
        assert_eq!(rejection(&rejected), (Code::InvalidArgument, Some("key-reused")), "{origin}, {tenant}");
    }
    assert!(is_replay(charge("http://a.example", "1").await.unwrap().metadata()));
}

#[tokio::test]
async fn a_slow_reply_streams_after_5_s_and_is_replayed() {
    let end = Gateway::default();
    end.hold();
    let held = end.clone();
    let delays = map_response(move |response: http::Response<Body>| {
        let held = held.clone();
        let trailers = async move {
            held.debit().await;
            None
        };
        async { response.map(|body| Body::new(body.with_trailers(trailers))) }
    });
    let channel = start(routes(&Gateway::default()).layer(delays), preset(MemoryStore::new())).await.connect_lazy();
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let sent = Instant::now();
    let codec = ProstCodec::<ChargeRequest, ChargeReply>::default();
    let first = client.server_streaming(request("anna", 7), CHARGE.parse().unwrap(), codec).await;
    assert!((5..30).contains(&sent.elapsed().as_secs()), "{:?}", sent.elapsed());

    let mut replies = first.unwrap().into_inner();
    assert_eq!(replies.message().await.unwrap().unwrap().id, "ch_1");
    end.release();
    assert_eq!(replies.message().await.unwrap(), None);
    let retry = PaymentsClient::new(channel).charge(request("anna", 7)).await.unwrap();
    assert!(is_replay(retry.metadata()) && retry.get_ref().id == "ch_1", "{retry:?}");
}
