//! The page's handler charges and books each order once, whatever fails.

use std::sync::Arc;

use futures_util::future::join_all;
use support::{log::Log, postgres::Server};
use tower_idempotency::testing::crash::{self, AsyncTrial};
use tracing::{Instrument, info_span};

use super::{shop::*, *};

#[tokio::test]
async fn concurrent_duplicates_at_two_consumers_charge_and_book_an_order_once() {
    let mut shop = QueueShop::open().await;
    let order = shop.failing_order(Fault::PauseAfter);
    let first = shop.deliver(order.payload(), NO_LIMIT);
    shop.gateway.await_calls(&order.card, 1).await;

    // With a limit of zero, a duplicate that counted as a failure would become a dead letter.
    let (log, _guard) = Log::start();
    shop.once = start(shop.printed()).no_wait();
    let duplicates = Vec::from_iter((0..4).map(|_| shop.deliver(order.payload(), Duration::ZERO)));
    await_repeated(&log, &["still running elsewhere"]).await;
    shop.gateway.heal();
    tokio::join!(first, join_all(duplicates));

    shop.assert_paid_once(&order).await;
    assert_eq!(shop.gateway.calls(&order.card), 1);
    assert!(shop.dead_letters().await.is_empty());
}

#[tokio::test]
async fn a_duplicate_after_four_weeks_does_not_book_again() {
    let shop = QueueShop::open().await;
    let order = Order::new();
    shop.deliver(order.payload(), NO_LIMIT).await;

    shop.await_true("select count(*) = 1 from idempotency_keys where response_status = 200").await;
    shop.execute("update idempotency_keys set expires_at = expires_at - interval '28 days'").await;
    shop.deliver(order.payload(), NO_LIMIT).await;

    shop.assert_paid_once(&order).await;
    assert_eq!(shop.gateway.calls(&order.card), 1);
}

#[tokio::test]
async fn one_redelivery_after_kill_9_books_the_first_charge_at_its_price() {
    let shop = QueueShop::open().await;
    let order = Order::new();
    shop.kill_during_charge(&order, SHORT_LEASE).await;

    shop.execute("update prices set cents = 2999").await;
    shop.deliver(order.payload(), NO_LIMIT).await;

    shop.assert_paid_once(&order).await;
}

#[tokio::test]
async fn a_crash_at_any_point_charges_and_books_an_order_once() {
    let shop = Arc::new(QueueShop::open().await);
    let report = crash::test_async(async |process| {
        let shop = Arc::clone(&shop);
        let url = shop.database.url().to_owned();
        let order = Order::new();
        let payload = order.payload();
        let gateway = shop.gateway.client();
        let send = move || {
            let pool = PgPool::connect_lazy(&url).unwrap();
            let once = Once::new(process.watch(PostgresStore::new(pool.clone()))).resumable();
            let shop = orders::Shop { pool, gateway: gateway.clone() };
            let order = serde_json::from_slice(&payload).unwrap();
            async move { orders::handle(&once, shop, order).await.is_ok() }
        };
        AsyncTrial::new(send, async move || shop.assert_paid_once(&order).await)
    })
    .await;
    assert!(report.is_safe(), "{report}");
}

#[tokio::test]
async fn a_database_restart_neither_repeats_a_charge_nor_makes_a_dead_letter_of_a_waiting_order() {
    let server = Server::own();
    let shop = QueueShop::with_outages(&server).await;
    let running = shop.failing_order(Fault::PauseAfter);
    let interrupted = shop.deliver(running.payload(), NO_LIMIT);
    shop.gateway.await_calls(&running.card, 1).await;

    server.stop().await;
    shop.gateway.heal();
    let (log, _guard) = Log::start();
    let waiting = Order::new();
    let once = shop.once.clone();
    let printed = shop.printed();
    let payload = waiting.payload();
    // With a limit of zero, this would give up if the outage counted as a failure.
    let rejected = async move { finish(&once, &printed, &payload, Duration::ZERO).await };
    let rejected = tokio::spawn(rejected.instrument(info_span!("waiting_order")));
    await_repeated(&log, &["retrying an order", "waiting_order"]).await;
    rejected.abort();
    let redelivered = shop.deliver(waiting.payload(), NO_LIMIT);
    server.start().await;
    tokio::join!(interrupted, redelivered);

    shop.assert_paid_once(&running).await;
    shop.assert_paid_once(&waiting).await;
    assert!(shop.dead_letters().await.is_empty());
}

#[tokio::test]
async fn a_lost_reply_is_retried_with_the_same_gateway_key() {
    let shop = QueueShop::open().await;
    let order = shop.failing_order(Fault::LoseReply);
    let finished = shop.deliver(order.payload(), NO_LIMIT);

    shop.gateway.await_calls(&order.card, 2).await;
    shop.gateway.heal();
    finished.await;

    shop.assert_paid_once(&order).await;
}

#[tokio::test]
async fn the_loop_charges_each_order_once_despite_duplicates() {
    let shop = QueueShop::open().await;
    let orders = [Order::new(), Order::new()];
    let payloads = Vec::from_iter(orders.iter().cycle().take(6).map(Order::payload));
    let deliveries = broker::deliver(payloads, support::servers::PATIENCE);

    ended(tokio::spawn(consumer::run(shop.printed(), deliveries, NO_LIMIT, std::future::pending()))).await.unwrap();

    for order in &orders {
        shop.assert_paid_once(order).await;
    }
}
