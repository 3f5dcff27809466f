//! Calls that the gateway rejects. Only a rejection that it has saved under the key starts a new round.

use super::{CheckoutShop, count};

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_call_is_logged_and_leaves_its_round_to_another_card() {
    let shop = CheckoutShop::without_events().await;
    let statuses = [400, 401, 402, 403, 429];
    for (order, status) in statuses.into_iter().enumerate() {
        shop.reject(Some(status)).await;
        assert_eq!(shop.click(order, 0, "pm_card").await, 500, "{status}");
        assert_eq!((shop.state(order).await, shop.half_done().len()), (("open".into(), 0), 0), "{status}");
        shop.reject(None).await;
        assert_eq!(shop.click(order, 0, "pm_card-2").await, 201);
    }
    let log = shop.log();
    assert_eq!(statuses.map(|status| count(&log, &["ERROR", &format!("reason {status}")])), [1; 5], "{log:#?}");
    assert_eq!(shop.assert_balanced().await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_other_status_leaves_the_outcome_unknown_and_keeps_the_first_card() {
    let shop = CheckoutShop::without_events().await;
    shop.reject(Some(404)).await;
    assert_eq!((shop.click(0, 0, "pm_card").await, shop.half_done().len()), (500, 1));
    shop.reject(None).await;
    assert_eq!((shop.click(0, 0, "pm_declined").await, shop.assert_balanced().await), (201, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_rejection_blocks_neither_another_card_nor_a_corrected_price() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!([shop.click(0, 0, "pm_unknown").await, shop.click(0, 0, "pm_card").await], [402, 402]);
    assert_eq!(shop.state(0).await, ("open".into(), 1));
    assert_eq!(shop.click(0, 1, "pm_card").await, 201);

    shop.pool.run("update orders set cents = 0 where id = '1'").await;
    assert_eq!(shop.click(1, 0, "pm_card").await, 402);
    shop.pool.run("update orders set cents = 1001 where id = '1'").await;
    assert_eq!((shop.click(1, 1, "pm_card").await, shop.assert_balanced().await), (201, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_after_a_lost_reply_allows_no_second_payment() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_card").await, 500);
    shop.proxy.heal();
    for status in [400, 401, 402, 403, 404, 429] {
        shop.reject(Some(status)).await;
        assert_eq!(shop.click(0, 0, "pm_card").await, 500, "{status}");
        shop.reject(None).await;
        assert_eq!((shop.click(0, 1, "pm_card-2").await, shop.half_done().len()), (409, 1), "{status}");
    }
    assert_eq!((shop.click(0, 0, "pm_card-3").await, shop.assert_balanced().await), (201, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replayed_rejection_proves_that_the_lost_call_has_failed() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_unknown").await, 500);
    shop.proxy.heal();
    assert_eq!([shop.click(0, 0, "pm_card").await, shop.click(0, 1, "pm_card").await], [402, 201]);
    assert_eq!(count(&shop.log(), &["ERROR", "payment method"]), 1);
    assert_eq!(shop.assert_balanced().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reason_of_the_gateway_is_logged_and_cannot_forge_a_line() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!(shop.click(0, 0, "pm_declined").await, 402);
    assert_eq!(shop.click(1, 0, "pm_x\r\nforged \u{1b}[2K\u{85}\u{2028}").await, 402);
    let log = shop.log();
    assert_eq!([count(&log, &["card_declined"]), count(&log, &["payment method", "forged"])], [1, 1], "{log:#?}");
    assert!(log.concat().chars().all(|letter| matches!(letter, ' '..='~')), "{log:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_lost_record_another_card_does_not_pay_the_round_again() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_card").await, 500);
    shop.proxy.heal();
    shop.pool.run("delete from idempotency_keys").await;
    let second = shop.click(0, 0, "pm_card-2").await;
    assert_eq!((second, shop.pool.number("select count(*) from gateway.intents").await), (500, 1));
    assert_eq!(shop.assert_balanced().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replayed_429_leaves_the_outcome_unknown() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_card").await, 500);
    shop.proxy.heal();
    // Without its record, the shop knows of the first call only from the mark of the replay.
    shop.pool.run("delete from idempotency_keys; update gateway.keys set status = 429").await;
    assert_eq!((shop.click(0, 0, "pm_card").await, shop.half_done().len()), (500, 1));
}
