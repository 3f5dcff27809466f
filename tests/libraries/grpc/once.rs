//! The recipe with `Once` in the handler, and the retries that the layer cannot replay.

use std::{sync::Arc, time::Duration};

use prost::Message;
use tonic::{
    Code, Request, Response, Status,
    client::Grpc,
    codec::CompressionEncoding::Gzip,
    service::{InterceptorLayer, Routes},
    transport::Channel,
};
use tonic_prost::ProstCodec;
use tower_idempotency::{
    MemoryStore, Once,
    testing::{Fault, Faulty, Operation},
};

use crate::{
    payments::*,
    recipes::tonic_once::{self, Shop, run_once},
};

const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// The same message as a client sees it that writes the entries of a map in any order.
#[derive(Clone, PartialEq, Message)]
struct Unordered {
    #[prost(string, tag = "2")]
    request_id: String,
    #[prost(message, repeated, tag = "3")]
    labels: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(string, tag = "1")]
    key: String,
}

fn once() -> Once {
    Once::new(MemoryStore::new()).resumable().store_timeout(PATIENCE)
}

async fn with_once(once: Once, gateway: &Gateway) -> Channel {
    let shop = PaymentsServer::new(Shop { once, gateway: gateway.clone() });
    let routes = Routes::new(shop.accept_compressed(Gzip).send_compressed(Gzip));
    let routes = routes.into_axum_router().layer(InterceptorLayer::new(authenticate));
    endpoint(serve(routes.into()).await.port()).connect_lazy()
}

async fn with_layer() -> Channel {
    let service = PaymentsServer::new(Gateway::default()).accept_compressed(Gzip).send_compressed(Gzip);
    endpoint(serve(behind(layer().resumable(), Routes::new(service))).await.port()).connect_lazy()
}

/// Sends a call with a client that has this option, and returns the result of a retry without it.
async fn plain_retry(
    channel: Channel,
    option: fn(PaymentsClient<Channel>) -> PaymentsClient<Channel>,
) -> Result<Response<ChargeReply>, Status> {
    let mut plain = PaymentsClient::new(channel);
    option(plain.clone()).charge(request("anna", 7)).await.unwrap();
    plain.charge(request("anna", 7)).await
}

async fn send_labels(channel: &Channel, labels: [&str; 2]) -> Result<Response<ChargeReply>, Status> {
    let labels = labels.map(|key| Entry { key: key.to_owned() }).into();
    let request = request("anna", 0).map(|message| Unordered { request_id: message.request_id, labels });
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    client.unary(request, CHARGE.parse().unwrap(), ProstCodec::default()).await
}

#[track_caller]
fn assert_replays_first_charge(retry: &Response<ChargeReply>) {
    assert!(is_replay(retry.metadata()) && retry.get_ref().id == "ch_1", "{retry:?}");
}

#[tokio::test]
async fn only_the_recipe_replays_a_retry_that_is_compressed_differently() {
    let sends_gzip = |client: PaymentsClient<Channel>| client.send_compressed(Gzip);
    let rejected = plain_retry(with_layer().await, sends_gzip).await.unwrap_err();
    assert_eq!(rejection(&rejected), (Code::InvalidArgument, Some("key-reused")));
    assert_replays_first_charge(&plain_retry(with_once(once(), &Gateway::default()).await, sends_gzip).await.unwrap());
}

#[tokio::test]
async fn a_client_that_cannot_read_gzip_can_read_the_replay_of_a_call_that_has_accepted_it() {
    let reads_gzip = |client: PaymentsClient<Channel>| client.accept_compressed(Gzip);
    assert_replays_first_charge(&plain_retry(with_layer().await, reads_gzip).await.unwrap());
    assert_replays_first_charge(&plain_retry(with_once(once(), &Gateway::default()).await, reads_gzip).await.unwrap());
}

#[tokio::test]
async fn only_the_recipe_replays_a_retry_whose_map_has_another_order() {
    let layer = with_layer().await;
    send_labels(&layer, ["a", "b"]).await.unwrap();
    let rejected = send_labels(&layer, ["b", "a"]).await.unwrap_err();
    assert_eq!(rejection(&rejected), (Code::InvalidArgument, Some("key-reused")));

    let recipe = with_once(once(), &Gateway::default()).await;
    send_labels(&recipe, ["a", "b"]).await.unwrap();
    assert_replays_first_charge(&send_labels(&recipe, ["b", "a"]).await.unwrap());
    let changed = send_labels(&recipe, ["a", "c"]).await.unwrap_err();
    assert_eq!(rejection(&changed), (Code::InvalidArgument, Some("key-reused")));
}

#[tokio::test]
async fn the_key_is_the_request_id_of_each_caller() {
    let once = tonic_once::once(MemoryStore::new()).store_timeout(PATIENCE);
    let mut client = PaymentsClient::new(with_once(once, &Gateway::default()).await);
    let mut charge = async |user: &str, id: &str| {
        let mut request = Request::new(ChargeRequest { request_id: id.to_owned(), ..message(7) });
        request.metadata_mut().insert("authorization", user.parse().unwrap());
        client.charge(request).await
    };
    for (user, id, expected) in [("anna", "a", "ch_1"), ("anna", "b", "ch_2"), ("ben", "a", "ch_3")] {
        let first = charge(user, id).await.unwrap();
        assert!(!is_replay(first.metadata()) && first.get_ref().id == expected, "{first:?}");
    }
    assert_replays_first_charge(&charge("anna", "a").await.unwrap());
    assert_eq!(rejection(&charge("anna", "").await.unwrap_err()), (Code::InvalidArgument, Some("key-malformed")));
}

#[tokio::test]
async fn a_final_error_is_replayed_with_its_details() {
    let gateway = Gateway::default();
    let mut client = PaymentsClient::new(with_once(once(), &gateway).await);
    for is_retry in [false, true] {
        let declined = client.charge(request("anna", DECLINED)).await.unwrap_err();
        assert_eq!(rejection(&declined), (Code::Aborted, None));
        assert_eq!((declined.message(), declined.details()), ("declined", &b"why"[..]));
        assert_eq!(is_replay(declined.metadata()), is_retry);
    }
    assert_eq!(gateway.charges(), 1);
}

/// The service config retries `INTERNAL`, and ordinary work would repeat its writes each time.
#[tokio::test]
async fn with_the_once_of_the_recipe_a_retry_does_not_repeat_work_that_has_failed() {
    let once = tonic_once::once(MemoryStore::new()).store_timeout(PATIENCE);
    let gateway = Gateway::default();
    let call = async || {
        let gateway = gateway.clone();
        let work = async move |_| {
            gateway.debit().await;
            Err::<Result<ChargeReply, Status>, _>(Status::internal("the database is down"))
        };
        run_once(once.key("anna", "k"), work).await.unwrap_err()
    };
    assert_eq!(rejection(&call().await), (Code::Internal, None));
    let retry = call().await;
    assert_eq!(gateway.charges(), 1);
    assert_eq!(rejection(&retry), (Code::FailedPrecondition, Some("outcome-unknown")));
}

#[tokio::test]
async fn a_retry_resumes_the_work_after_any_other_error() {
    let gateway = Gateway::default();
    gateway.fail_after_charge(Failure::Status(Code::Internal));
    let mut client = PaymentsClient::new(with_once(once(), &gateway).await);
    assert_eq!(rejection(&client.charge(request("anna", 7)).await.unwrap_err()), (Code::Internal, None));
    assert_eq!(client.charge(request("anna", 7)).await.unwrap().get_ref().id, "ch_1");
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn a_forwarded_error_loses_the_entries_that_are_about_the_other_services_key() {
    let work = async |_| {
        let mut forwarded = Status::internal("the other service has stored this error");
        for (name, value) in [("idempotent-replayed", "true"), ("idempotency-rejection", "in-flight"), ("trace", "7")] {
            forwarded.metadata_mut().insert(name, value.parse().unwrap());
        }
        Err::<Result<ChargeReply, Status>, _>(forwarded)
    };
    let error = run_once(once().key("anna", "k"), work).await.unwrap_err();
    assert!(!is_replay(error.metadata()) && error.metadata().contains_key("trace"), "{error:?}");
    assert_eq!(rejection(&error), (Code::Internal, None));
}

#[tokio::test]
async fn the_work_outlasts_the_deadline_of_its_call() {
    let gateway = Gateway::default();
    gateway.hold();
    let mut client = PaymentsClient::new(with_once(once(), &gateway).await);
    // On a busy machine, the deadline can pass before the work has started.
    while gateway.charges() == 0 {
        let mut hasty = request("anna", 7);
        hasty.set_timeout(Duration::from_millis(200));
        assert_eq!(client.charge(hasty).await.unwrap_err().code(), Code::Cancelled);
    }
    gateway.release();
    assert_replays_first_charge(&client.charge(request("anna", 7)).await.unwrap());
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn a_duplicate_is_told_to_wait_for_the_lease() {
    let gateway = Gateway::default();
    gateway.hold();
    let mut client = PaymentsClient::new(with_once(once().lease(10 * PATIENCE).no_wait(), &gateway).await);
    let mut first = client.clone();
    tokio::spawn(async move { first.charge(request("anna", 7)).await });
    gateway.has_charged().await;

    let duplicate = client.charge(request("anna", 7)).await.unwrap_err();
    assert_eq!(rejection(&duplicate), (Code::Unavailable, Some("in-flight")));
    let pushback = duplicate.metadata().get(PUSHBACK).unwrap().to_str().unwrap().parse().unwrap();
    assert!((9 * PATIENCE..=10 * PATIENCE).contains(&Duration::from_millis(pushback)), "{pushback}");
}

#[tokio::test]
async fn a_store_outage_leaves_the_backoff_to_the_client() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    let mut client = PaymentsClient::new(with_once(Once::new(store).resumable(), &Gateway::default()).await);
    let rejected = client.charge(request("anna", 7)).await.unwrap_err();
    assert_eq!(rejection(&rejected), (Code::Unavailable, Some("store-unavailable")));
    assert!(!rejected.metadata().contains_key(PUSHBACK));
}
