//! The recipe for Kafka never commits an offset past an unfinished message.

use std::sync::{Arc, Mutex};

use support::{calls::until, log::Log, postgres::Server};
use tokio::task::JoinHandle;

use super::{
    rdkafka::{ClientConfig, Partition, Severity},
    shop::*,
    *,
};

type Shared = Arc<Mutex<Partition>>;

fn partition_of(orders: &[Order]) -> Shared {
    let payloads = orders.iter().map(|order| Some(order.payload())).collect();
    Arc::new(Mutex::new(Partition { payloads, ..Partition::default() }))
}

fn join(shop: &QueueShop, partition: &Shared) -> JoinHandle<anyhow::Result<()>> {
    let once = shop.once.clone();
    let shop = shop.printed();
    let config = ClientConfig::of(partition);
    tokio::spawn(async move { consumer::consume(&once, &shop, config).await })
}

async fn await_end(partition: &Shared) {
    let is_committed = async || {
        let partition = partition.lock().unwrap();
        (partition.committed == Some(partition.payloads.len())).then_some(())
    };
    until("the last offset is committed", is_committed).await;
}

#[tokio::test]
async fn a_database_outage_loses_no_order_of_a_partition() {
    let server = Server::own();
    let shop = QueueShop::with_outages(&server).await;
    let orders = [shop.failing_order(Fault::PauseAfter), Order::new(), Order::new()];
    let partition = partition_of(&orders);
    let (log, _guard) = Log::start();
    let _consumer = join(&shop, &partition);
    shop.gateway.await_calls(&orders[0].card, 1).await;

    server.stop().await;
    shop.gateway.heal();
    await_repeated(&log, &["retrying an order"]).await;
    assert_eq!(partition.lock().unwrap().committed, None);
    server.start().await;
    await_end(&partition).await;

    for order in &orders {
        shop.assert_paid_once(order).await;
    }
}

#[tokio::test]
async fn the_next_consumer_gets_the_message_that_a_stopped_one_had_not_finished() {
    let shop = QueueShop::open().await;
    let orders = [Order::new(), shop.failing_order(Fault::LoseReply), Order::new()];
    let partition = partition_of(&orders);
    let first = join(&shop, &partition);
    shop.gateway.await_calls(&orders[1].card, 1).await;

    first.abort();
    assert_eq!(partition.lock().unwrap().committed, Some(1));
    shop.gateway.heal();
    let _second = join(&shop, &partition);
    await_end(&partition).await;

    for order in &orders {
        shop.assert_paid_once(order).await;
    }
}

#[tokio::test]
async fn a_rebalance_and_a_message_without_a_payload_do_not_stop_the_consumer() {
    let shop = QueueShop::open().await;
    let order = Order::new();
    let payloads = vec![None, Some(order.payload())];
    let errors = [Severity::Transient].into();
    let partition = Arc::new(Mutex::new(Partition { payloads, errors, has_moved: true, committed: None }));

    let _consumer = join(&shop, &partition);
    await_end(&partition).await;

    shop.assert_paid_once(&order).await;
    assert_eq!(shop.dead_letters().await, [b""]);
}

#[tokio::test]
async fn a_fatal_error_ends_the_consumer() {
    let shop = QueueShop::open().await;
    let partition = partition_of(&[]);
    partition.lock().unwrap().errors.push_back(Severity::Fatal);

    assert!(ended(join(&shop, &partition)).await.is_err());
}
