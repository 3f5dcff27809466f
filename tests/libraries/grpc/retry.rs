//! The retry loop for a tonic client. `tests/programs/grpc` also runs it under `kill -9` and a database restart.

use std::time::Duration;

use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, Response, Status, service::Routes};
use tower_idempotency::{IdempotencyLayer, MemoryStore, OnAbandoned, Outcome};

use crate::{
    payments::*,
    proxy::Proxy,
    recipes::tonic_retry::{charge, connect, is_retryable, with_retries},
};

async fn open(layer: IdempotencyLayer<MemoryStore>, gateway: &Gateway) -> Proxy {
    Proxy::before(serve(behind(layer, Routes::new(PaymentsServer::new(gateway.clone())))).await).await
}

fn start(network: &Proxy, amount: u64) -> JoinHandle<Result<Response<ChargeReply>, Status>> {
    let client = connect(endpoint(network.port()));
    let call = async move { charge(&client, &"k".parse().unwrap(), &message(amount)).await };
    tokio::spawn(async { timeout(PATIENCE, call).await.expect("the loop ends") })
}

#[tokio::test]
async fn the_loop_gets_the_reply_that_a_broken_or_silent_connection_has_lost() {
    for fail in [Proxy::cut, Proxy::silence_open] {
        let gateway = Gateway::default();
        gateway.hold();
        let network = open(layer().resumable(), &gateway).await;
        let call = start(&network, 7);
        gateway.has_charged().await;
        fail(&network);
        gateway.release();
        let reply = call.await.unwrap().unwrap();
        assert!(is_replay(reply.metadata()) && reply.get_ref().id == "ch_1", "{reply:?}");
        assert_eq!(gateway.charges(), 1);
    }
}

#[tokio::test]
async fn the_loop_finishes_a_resumable_handler_that_has_failed_after_its_charge() {
    let codes = [Code::Unavailable, Code::Internal, Code::Unknown, Code::DeadlineExceeded, Code::Cancelled];
    let mut calls = Vec::new();
    for failure in codes.map(Failure::Status).into_iter().chain([Failure::Panic]) {
        let gateway = Gateway::default();
        gateway.fail_after_charge(failure);
        let network = open(layer().resumable(), &gateway).await;
        calls.push((start(&network, 7), gateway, network));
    }
    for (call, gateway, _network) in calls {
        assert_eq!(call.await.unwrap().unwrap().get_ref().id, "ch_1");
        assert_eq!(gateway.charges(), 1);
    }
}

#[tokio::test]
async fn tonic_reports_a_panic_as_cancelled() {
    let gateway = Gateway::default();
    gateway.fail_after_charge(Failure::Panic);
    let network = open(layer().resumable(), &gateway).await;
    let failed = connect(endpoint(network.port())).charge(request("anna", 7)).await.unwrap_err();
    assert_eq!(failed.code(), Code::Cancelled, "{failed:?}");
}

#[tokio::test]
async fn the_loop_does_not_repeat_a_final_error() {
    let network = open(layer().resumable(), &Gateway::default()).await;
    let declined = start(&network, DECLINED).await.unwrap().unwrap_err();
    assert!(declined.code() == Code::Aborted && !is_replay(declined.metadata()), "{declined:?}");
    let reused = start(&network, 8).await.unwrap().unwrap_err();
    assert_eq!(rejection(&reused), (Code::InvalidArgument, Some("key-reused")));
}

#[tokio::test]
async fn the_loop_ends_with_the_first_replay_of_a_stored_error() {
    let gateway = Gateway::default();
    gateway.fail_after_charge(Failure::Status(Code::Internal));
    let network = open(layer().on_abandoned(OnAbandoned::Rerun).outcome(|_| Outcome::Done), &gateway).await;
    let stored = start(&network, 7).await.unwrap().unwrap_err();
    assert!(stored.code() == Code::Internal && is_replay(stored.metadata()), "{stored:?}");
}

#[tokio::test]
async fn after_the_limit_the_error_is_retryable_and_the_same_key_gets_the_reply() {
    let gateway = Gateway::default();
    gateway.hold();
    let network = open(layer().resumable().wait(Duration::from_millis(1)), &gateway).await;
    let first = start(&network, 7);
    gateway.has_charged().await;

    let client = connect(endpoint(network.port()));
    let call = || async { client.clone().charge(request("anna", 7)).await };
    let last = with_retries(Duration::from_secs(2), call).await.unwrap_err();
    assert!(is_retryable(&last) && rejection(&last).1 == Some("in-flight"), "{last:?}");

    gateway.release();
    first.await.unwrap().unwrap();
    assert_eq!(start(&network, 7).await.unwrap().unwrap().get_ref().id, "ch_1");
    assert_eq!(gateway.charges(), 1);
}
