//! tonic, client and server: replays with metadata and status, deadlines, and streams.

mod preset;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Router, extract, routing::post};
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use support::{charges::Charges, sockets::PATIENCE};
use tokio::net::TcpListener;
use tonic::{
    Code, Request, Response, Status, Streaming, client, server,
    service::Routes,
    transport::{Channel, Endpoint, Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tower_idempotency::{
    EncryptedStore, EncryptionKeys, IdempotencyKey, IdempotencyLayer, MemoryStore, Store, store::RecordId,
};

const CHARGE: &str = "/payments.v1.Payments/Charge";
const WATCH: &str = "/payments.v1.Payments/Watch";

/// Messages with one text each.
fn codec() -> ProstCodec<String, String> {
    ProstCodec::new()
}

async fn charge(charges: Charges, request: Request<String>) -> Result<Response<String>, Status> {
    let (_, text) = charges.charge().await;
    let branch = "7".parse().unwrap();
    if request.get_ref() == "nothing" {
        let mut status = Status::invalid_argument(text);
        status.metadata_mut().insert("x-branch", branch);
        return Err(status);
    }
    let mut response = Response::new(text);
    response.metadata_mut().insert("x-branch", branch);
    Ok(response)
}

/// Answers with three messages, and does not end then if it is asked for ever.
async fn watch(
    request: Request<String>,
) -> Result<Response<stream::BoxStream<'static, Result<String, Status>>>, Status> {
    let messages = stream::iter(["one", "two", "three"]).map(|text| Ok(text.to_owned()));
    let for_ever = request.get_ref() == "for ever";
    Ok(Response::new(if for_ever { messages.chain(stream::pending()).boxed() } else { messages.boxed() }))
}

async fn serve(charges: &Charges, layer: IdempotencyLayer<impl Store>) -> SocketAddr {
    let charges = charges.clone();
    let unary = post(async move |request: extract::Request| {
        let charge = service_fn(move |request| charge(charges.clone(), request));
        server::Grpc::new(codec()).unary(charge, request).await
    });
    let streaming = post(async |request: extract::Request| {
        server::Grpc::new(codec()).server_streaming(service_fn(watch), request).await
    });
    listen(Router::new().route(CHARGE, unary).route(WATCH, streaming), layer).await
}

async fn listen(methods: Router, layer: IdempotencyLayer<impl Store>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().layer(layer).add_routes(Routes::from(methods));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    address
}

async fn connect(server: SocketAddr) -> client::Grpc<Channel> {
    client::Grpc::new(Endpoint::from_shared(format!("http://{server}")).unwrap().connect().await.unwrap())
}

fn keyed(message: &str) -> Request<String> {
    let mut request = Request::new(message.to_owned());
    request.metadata_mut().insert("idempotency-key", "k".parse().unwrap());
    request
}

async fn call(client: &mut client::Grpc<Channel>, request: Request<String>) -> Result<Response<String>, Status> {
    client.ready().await.unwrap();
    client.unary(request, PathAndQuery::from_static(CHARGE), codec()).await
}

async fn watched(client: &mut client::Grpc<Channel>, message: &str) -> Response<Streaming<String>> {
    client.ready().await.unwrap();
    client.server_streaming(keyed(message), PathAndQuery::from_static(WATCH), codec()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unary_response_of_tonic_is_replayed_with_its_metadata_and_status() {
    let charges = Charges::free();
    for (message, expected) in [("7 eur", Code::Ok), ("nothing", Code::InvalidArgument)] {
        let mut client = connect(serve(&charges, IdempotencyLayer::new(MemoryStore::new())).await).await;
        let mut texts = Vec::new();
        for replay in [false, true] {
            let answer = call(&mut client, keyed(message)).await;
            let (code, text, metadata) = match &answer {
                Ok(response) => (Code::Ok, response.get_ref().as_str(), response.metadata()),
                Err(status) => (status.code(), status.message(), status.metadata()),
            };
            assert_eq!((code, metadata.contains_key("idempotent-replayed")), (expected, replay));
            assert_eq!(metadata.get("x-branch").unwrap(), "7");
            texts.push(text.to_owned());
        }
        assert_eq!(texts[0], texts[1]);
    }
    assert_eq!(charges.runs.total(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_with_a_keyed_fingerprint_is_replayed_after_a_rotation_and_another_message_is_rejected() {
    let charges = Charges::free();
    let store = Arc::new(MemoryStore::new());
    let open = async |keys| {
        let layer = IdempotencyLayer::new(EncryptedStore::new(store.clone(), keys)).scope(|_| Some("anna".into()));
        connect(serve(&charges, layer.recommended().grpc()).await).await
    };
    call(&mut open(EncryptionKeys::new(1, [1; 32])).await, keyed("hunter2")).await.unwrap();
    let record = store.lookup(&RecordId::new("anna".into(), IdempotencyKey::new("k").unwrap())).await.unwrap();
    assert!(record.unwrap().fingerprint.as_bytes().ends_with(b"idk-hmac"));

    let mut rotated = open(EncryptionKeys::new(2, [2; 32]).also_read(1, [1; 32])).await;
    assert_eq!(call(&mut rotated, keyed("hunter2")).await.unwrap().get_ref(), "charge 1");
    assert_eq!(call(&mut rotated, keyed("hunter3")).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(charges.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_of_tonic_ends_the_waiting_and_a_retry_gets_the_response() {
    let charges = Charges::held();
    let mut client = connect(serve(&charges, IdempotencyLayer::new(MemoryStore::new())).await).await;
    // Once more if a busy machine was so slow that the time was up before the claim.
    while charges.runs.total() < 1 {
        let mut hasty = keyed("7 eur");
        hasty.set_timeout(Duration::from_millis(300));
        let late = call(&mut client, hasty).await.unwrap_err();
        assert!(matches!(late.code(), Code::Cancelled | Code::DeadlineExceeded), "{late:?}");
    }
    charges.let_go(1);
    let retries = async {
        loop {
            if let Ok(answer) = call(&mut client, keyed("7 eur")).await {
                return answer;
            }
        }
    };
    let answer = tokio::time::timeout(PATIENCE, retries).await.expect("a retry gets the answer");
    assert_eq!((answer.get_ref().as_str(), charges.runs.total()), ("charge 1", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_that_is_no_grpc_status_reaches_tonic_as_internal() {
    let charges = Charges::held();
    let server = serve(&charges, IdempotencyLayer::new(MemoryStore::new())).await;
    let mut first = connect(server).await;
    let first = tokio::spawn(async move { call(&mut first, keyed("7 eur")).await });
    charges.runs.reach(1).await;
    let mut client = connect(server).await;
    for refused in ["7 eur", "8 eur"] {
        assert_eq!(call(&mut client, keyed(refused)).await.unwrap_err().code(), Code::Internal, "409 and 400");
    }
    charges.let_go(1);
    first.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_tonic_is_held_back_until_it_ends_or_its_time_is_over() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let mut client = connect(serve(&Charges::free(), layer).await).await;
    for replay in [false, true] {
        let answer = watched(&mut client, "a while").await;
        assert_eq!(answer.metadata().contains_key("idempotent-replayed"), replay);
        let messages: Vec<_> = answer.into_inner().map(Result::unwrap).collect().await;
        assert_eq!(messages, ["one", "two", "three"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_tonic_without_an_end_goes_on_after_its_time_and_its_retry_is_refused() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).lease(Duration::from_millis(100));
    let mut client = connect(serve(&Charges::free(), layer).await).await;
    let endless = watched(&mut client, "for ever").await;
    let messages: Vec<_> = endless.into_inner().take(3).map(Result::unwrap).collect().await;
    assert_eq!(messages, ["one", "two", "three"]);
    let retry = watched(&mut client, "for ever").await;
    assert!(retry.into_inner().next().await.unwrap().is_err(), "it is still running");
}
