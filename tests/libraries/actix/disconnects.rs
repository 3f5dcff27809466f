//! Client disconnects and server shutdowns.

use tokio::net::TcpStream;

use crate::support::*;

/// Starts a run that waits at the gate, and disconnects its client.
async fn leave_running(server: &Server) {
    let client = server.begin("/", KEY, "").await;
    server.gate.reached().await;
    client.disconnect().await;
}

#[actix_web::test]
async fn a_run_outlives_its_client_and_still_counts_against_the_limit() {
    let server = guarded(&layer().max_runs(1).wait(PATIENCE), gated);
    leave_running(&server).await;
    assert_eq!(server.post("/", "idempotency-key: other\r\n", "").await.status, 503);
    server.gate.open();
    assert_eq!(server.pay().await.replayed(), Some("run 1"));
}

#[actix_web::test]
async fn a_run_outlives_the_reset_of_its_http_2_stream() {
    let server = guarded(&layer().wait(PATIENCE), gated);
    let (mut client, mut connection) =
        h2::client::handshake(TcpStream::connect(server.address).await.unwrap()).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    actix_web::rt::spawn(connection);
    let request = http_0_2::Request::post("http://shop/").header("idempotency-key", "k").body(()).unwrap();
    let (_response, mut stream) = client.send_request(request, true).unwrap();
    server.gate.reached().await;
    stream.send_reset(h2::Reason::CANCEL);
    // The first ping may overtake the reset.
    for _ in 0..2 {
        pings.ping(h2::Ping::opaque()).await.unwrap();
    }
    server.gate.open();
    assert_eq!(server.pay().await.replayed(), Some("run 1"));
}

#[actix_web::test]
async fn a_shutdown_waits_for_runs_without_a_client_and_starts_no_others() {
    let store = std::sync::Arc::new(MemoryStore::new());
    let layer = IdempotencyLayer::new(store.clone());
    let server = guarded(&layer, gated);
    leave_running(&server).await;
    let mut late =
        server.begin("/", "idempotency-key: late\r\ncontent-length: 1\r\nexpect: 100-continue\r\n", "").await;
    late.read_until("100 Continue").await;

    assert_eq!(layer.actix_shutdown(Duration::from_millis(1)).await, 1);
    late.send("x").await;
    assert_eq!(late.response().await.status, 503);
    assert_eq!(server.post("/", "idempotency-key: new\r\n", "").await.status, 503);
    server.gate.open();
    assert_eq!(layer.actix_shutdown(PATIENCE).await, 0);
    server.handle.stop(true).await;

    let next = guarded(&IdempotencyLayer::new(store), async |attempt: Attempt| attempt.number().to_string());
    assert_eq!(next.pay().await.replayed(), Some("run 1"));
    assert_eq!(next.post("/", "idempotency-key: late\r\n", "x").await.body, "1");
}

/// Stops a server by force during a run, and returns what the retry gets from the next server.
async fn retry_after_forced_stop(layer: IdempotencyLayer<MemoryStore>) -> Response {
    let layer = layer.lease(Duration::from_secs(2)).wait(PATIENCE);
    let server = guarded(&layer, gated);
    let _client = server.begin("/", KEY, "").await;
    server.gate.reached().await;
    server.handle.stop(false).await;
    guarded(&layer, async |attempt: Attempt| attempt.number().to_string()).pay().await
}

#[actix_web::test]
async fn after_a_forced_stop_the_retry_is_blocked() {
    let retry = retry_after_forced_stop(layer()).await;
    assert!(retry.status == 409 && retry.body.contains("outcome-unknown"), "{retry:?}");
}

#[actix_web::test]
async fn after_a_forced_stop_a_rerun_sees_that_it_is_attempt_2() {
    assert_eq!(retry_after_forced_stop(layer().on_abandoned(OnAbandoned::Rerun)).await.body, "2");
}
