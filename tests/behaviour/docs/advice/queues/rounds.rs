//! Another card reaches an order as the page's table says, and never charges it a second time.

use super::{shop::*, *};

fn with_card(order: &Order, round: i64, card: &str) -> Order {
    Order { round, card: card.to_owned(), ..order.clone() }
}

#[tokio::test]
async fn after_a_declined_or_used_card_only_the_next_round_pays() {
    for card in ["declined", "used", "challenge"] {
        let shop = QueueShop::open().await;
        let order = Order::new();
        for (round, card) in [(0, card), (0, "ignored"), (1, "amex")] {
            shop.deliver(with_card(&order, round, card).payload(), NO_LIMIT).await;
        }
        assert_eq!(shop.gateway.charged(), ["amex 1999"]);
        assert_eq!(shop.bills(&order).await.len(), 2);
        assert!(shop.dead_letters().await.is_empty());
    }
}

#[tokio::test]
async fn a_malformed_token_is_a_dead_letter_at_once_and_the_same_round_pays_with_another_card() {
    for card in ["", "malformed"] {
        let shop = QueueShop::open().await;
        let order = Order::new();
        let malformed = with_card(&order, 0, card).payload();
        shop.deliver(malformed.clone(), NO_LIMIT).await;
        shop.deliver(order.payload(), NO_LIMIT).await;
        assert_eq!(shop.dead_letters().await, [malformed]);
        shop.assert_paid_once(&order).await;
    }
}

#[tokio::test]
async fn a_dead_letter_takes_another_card_only_if_the_gateway_has_not_executed_its_call() {
    for (fault, charged) in [(Fault::Reject(429), "amex 1999"), (Fault::LoseRequest, "visa 1999")] {
        let shop = QueueShop::open().await;
        let order = with_card(&Order::new(), 0, "visa");
        shop.gateway.fail_all("visa", fault);
        shop.deliver(order.payload(), Duration::ZERO).await;
        shop.gateway.heal();
        shop.deliver(with_card(&order, 0, "amex").payload(), NO_LIMIT).await;
        assert_eq!(shop.dead_letters().await, [order.payload()]);
        assert_eq!(shop.gateway.charged(), [charged]);
    }
}

#[tokio::test]
async fn after_its_record_is_lost_a_charged_order_takes_no_other_card_in_any_round() {
    for fault in [None, Some(Fault::LoseReply)] {
        let shop = QueueShop::open().await;
        let order = with_card(&Order::new(), 0, "visa");
        fault.into_iter().for_each(|fault| shop.gateway.fail_next(fault));
        shop.deliver(order.payload(), Duration::ZERO).await;
        assert_eq!(shop.once.drain(support::servers::PATIENCE).await, 0);
        shop.execute("delete from idempotency_keys").await;
        for round in [0, 1] {
            let other = with_card(&order, round, "amex").payload();
            shop.deliver(other.clone(), Duration::ZERO).await;
            assert!(shop.dead_letters().await.contains(&other));
        }
        assert_eq!(shop.gateway.charged(), ["visa 1999"]);
    }
}
