//! Calls whose server is killed, or whose database restarts, at each stage of the handler.
//!
//! Control clients with a weaker config meet the same fault and must lose their answers, which shows that a loss is
//! detected.

use serde_json::{Value, json};
use tonic::Code;

use super::{clients::*, shop::GrpcShop};

/// Starts twelve calls with each library, as the page advises, and waits until the gateway holds them.
async fn advised_calls(shop: &GrpcShop) -> Vec<Calls> {
    let mut clients = held_calls(shop, "advised", &printed_config(), 4).await;
    let tonic = Calls::of_tonic(shop.network.port(), orders("tonic", 4));
    shop.gateway.holds(&tonic.orders).await;
    clients.push(tonic);
    clients
}

async fn held_calls(shop: &GrpcShop, name: &str, config: &str, each: usize) -> Vec<Calls> {
    let start =
        |library| Calls::start(library, config, shop.network.port(), orders(&format!("{name}-{library:?}"), each));
    let clients = Vec::from(LIBRARIES.map(start));
    for client in &clients {
        shop.gateway.holds(&client.orders).await;
    }
    clients
}

async fn answers(clients: Vec<Calls>) -> Vec<Answer> {
    let mut answers = Vec::new();
    for client in clients {
        answers.extend(client.answers().await);
    }
    answers
}

fn set_backoff(method: &mut Value, delay: &str) {
    method["retryPolicy"]["initialBackoff"] = json!(delay);
    method["retryPolicy"]["maxBackoff"] = json!(delay);
}

/// Starts calls that give up after about 4 s without a server. grpc-js does so although its config has `waitForReady`.
async fn hasty_calls(shop: &GrpcShop) -> Vec<Calls> {
    let mut clients = Vec::new();
    for (library, waits) in [(Library::Grpcio, false), (Library::HastyGrpcJs, true)] {
        let config = changed_config(|method| {
            method["retryPolicy"]["maxAttempts"] = json!(2);
            set_backoff(method, "4s");
            method["waitForReady"] = json!(waits);
        });
        let client = Calls::start(library, &config, shop.network.port(), orders(&format!("hasty-{library:?}"), 1));
        shop.gateway.holds(&client.orders).await;
        clients.push(client);
    }
    clients
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn every_call_gets_its_answer_after_kill_9() {
    let mut shop = GrpcShop::open().await;
    let advised = advised_calls(&shop).await;
    let controls = hasty_calls(&shop).await;
    // Their backoff is over at once, so only `waitForReady` keeps these from giving up before the controls.
    let no_backoff = changed_config(|method| set_backoff(method, "0.01s"));
    let waiting = held_calls(&shop, "waiting", &no_backoff, 1).await;

    shop.kill_9();
    shop.gateway.release();
    for lost in answers(controls).await {
        assert_eq!(Code::from(lost.code), Code::Unavailable, "{lost:?}");
    }
    shop.restart();

    shop.assert_completed(&answers(advised).await).await;
    shop.assert_completed(&answers(waiting).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn every_call_gets_its_answer_after_a_database_restart() {
    let shop = GrpcShop::open().await;
    let advised = advised_calls(&shop).await;
    let only_unavailable =
        changed_config(|method| method["retryPolicy"]["retryableStatusCodes"] = json!(["UNAVAILABLE"]));
    let controls = held_calls(&shop, "control", &only_unavailable, 1).await;

    shop.postgres.stop().await;
    shop.gateway.release();
    let all = advised.iter().chain(&controls).flat_map(|client| &client.orders);
    for order in all.filter(|order| order.ends_with("charged")) {
        shop.gateway.has_seen(order, "failed").await;
    }
    shop.wait_for_rejection("store-unavailable");
    shop.postgres.start().await;

    shop.assert_completed(&answers(advised).await).await;
    for lost in answers(controls).await.iter().filter(|answer| answer.order.ends_with("charged")) {
        assert_eq!(Code::from(lost.code), Code::Internal, "{lost:?}");
        assert_eq!(shop.gateway.charges(&lost.order), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn after_an_outage_that_outlasts_five_attempts_the_same_key_gets_the_answer() {
    let shop = GrpcShop::open().await;
    let call =
        |library| Calls::start(library, &printed_config(), shop.network.port(), vec![format!("{library:?}-charged")]);
    let first = Vec::from(LIBRARIES.map(call));
    for client in &first {
        shop.gateway.holds(&client.orders).await;
    }

    shop.postgres.stop().await;
    shop.gateway.release();
    // The printed timeout has left room for all five attempts, or the code would be `DEADLINE_EXCEEDED`.
    for lost in answers(first).await {
        assert_eq!(Code::from(lost.code), Code::Unavailable, "{lost:?}");
        assert_eq!(lost.rejection.as_deref(), Some("store-unavailable"), "{lost:?}");
        assert_eq!(shop.gateway.charges(&lost.order), 1);
    }
    shop.postgres.start().await;

    shop.assert_completed(&answers(LIBRARIES.map(call).into()).await).await;
}
