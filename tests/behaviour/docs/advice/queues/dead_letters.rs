//! The page's `finish` gives up on a message that cannot succeed, and keeps it.

use futures_util::future::join_all;
use support::{log::Log, postgres::Server};

use super::{shop::*, *};

#[tokio::test]
async fn a_message_that_no_retry_can_help_is_a_dead_letter_at_once() {
    let shop = QueueShop::open().await;
    let order = Order::new();
    shop.deliver(order.payload(), NO_LIMIT).await;
    let other_item = Order { item: "table".to_owned(), ..order.clone() };
    let without_id = Order { id: String::new(), ..order.clone() };
    let payloads = [b"\xff\0".to_vec(), Vec::new(), other_item.payload(), without_id.payload()];

    for payload in &payloads {
        shop.deliver(payload.clone(), NO_LIMIT).await;
    }

    assert_eq!(shop.dead_letters().await, payloads);
    shop.assert_paid_once(&order).await;
}

#[tokio::test]
async fn an_order_that_keeps_failing_panicking_or_hanging_is_a_dead_letter_and_pays_once_when_it_is_sent_again() {
    let _guard = panic_after_garbled_reply();
    join_all([Fault::LoseReply, Fault::GarbleReply, Fault::PauseAfter].map(async |fault| {
        let mut shop = QueueShop::open().await;
        let order = shop.failing_order(fault);
        let patient = shop.once.clone();
        if fault == Fault::PauseAfter {
            shop.once = shop.once.run_timeout(Duration::from_millis(500));
        }

        shop.deliver(order.payload(), Duration::from_secs(2)).await;
        assert_eq!(shop.dead_letters().await, [order.payload()]);
        assert!(shop.bills(&order).await.is_empty());
        if fault == Fault::GarbleReply {
            shop.await_true("select error like '%panicked%' from dead_letters").await;
        }

        shop.once = patient;
        shop.gateway.heal();
        shop.deliver(order.payload(), NO_LIMIT).await;
        shop.assert_paid_once(&order).await;
    }))
    .await;
}

#[tokio::test]
async fn an_unknown_item_is_a_dead_letter_that_keeps_its_cause_and_charges_nothing() {
    let shop = QueueShop::open().await;
    let order = Order { item: "sofa".to_owned(), ..Order::new() };

    shop.deliver(order.payload(), Duration::ZERO).await;

    let error: String = sqlx::query_scalar("select error from dead_letters").fetch_one(&shop.pool).await.unwrap();
    assert!(error.contains("wrong item"), "{error}");
    assert_eq!(shop.dead_letters().await, [order.payload()]);
    assert_eq!(shop.gateway.calls(&order.card), 0);
}

#[tokio::test]
async fn the_recovery_books_a_dead_letter_whose_card_was_charged() {
    let mut shop = QueueShop::open().await;
    shop.once = shop.once.recover_after(Duration::from_millis(100));
    let order = shop.failing_order(Fault::LoseReply);
    shop.deliver(order.payload(), Duration::ZERO).await;
    assert_eq!(shop.dead_letters().await, [order.payload()]);

    shop.gateway.heal();
    shop.await_true("select exists (select from bills)").await;
    shop.deliver(order.payload(), NO_LIMIT).await;

    shop.assert_paid_once(&order).await;
}

#[tokio::test]
async fn a_dead_letter_is_not_acknowledged_before_the_database_has_saved_it() {
    let server = Server::own();
    let shop = QueueShop::with_outages(&server).await;
    let (log, _guard) = Log::start();
    server.stop().await;

    let finished = shop.deliver(b"not JSON".to_vec(), NO_LIMIT);
    await_repeated(&log, &["cannot save a dead letter"]).await;
    server.start().await;
    finished.await;

    assert_eq!(shop.dead_letters().await, [b"not JSON"]);
}

/// The page's consumer, with work whose error quotes a broken reply.
mod quoting {
    use super::super::broker;

    #[expect(dead_code, reason = "the test calls only `finish`")]
    pub(super) mod consumer {
        include!("../../../../../examples/recipes/consumer.rs");
    }

    mod orders {
        use tower_idempotency::{Once, OnceFuture};

        pub(super) use super::super::orders::{Order, Shop, is_invalid, start};

        pub(super) fn handle(once: &Once, _: Shop, _: Order) -> OnceFuture<(), anyhow::Error> {
            once.key("orders", "k").run(async |_| anyhow::bail!("the reply broke off after \0"))
        }
    }
}

#[tokio::test]
async fn an_error_that_contains_nul_is_saved_with_its_dead_letter() {
    let shop = QueueShop::open().await;
    let payload = Order::new().payload();
    let printed = shop.printed();
    let finished = quoting::consumer::finish(&shop.once, &printed, &payload, Duration::ZERO);
    tokio::time::timeout(support::servers::PATIENCE, finished).await.unwrap();
    assert_eq!(shop.dead_letters().await, [payload]);
}
