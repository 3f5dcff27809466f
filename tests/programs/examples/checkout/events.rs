//! Signed events that must not ship an order, or that show a second payment.

use serde_json::json;

use super::{CheckoutShop, count};

/// The log field with the other payments of an order that is paid twice.
const OTHERS: &str = "others=";

#[tokio::test(flavor = "multi_thread")]
async fn an_event_of_another_shop_changes_no_order() {
    let (shop, other) = tokio::join!(CheckoutShop::without_events(), CheckoutShop::without_events());
    assert_eq!(shop.click(1, 0, "pm_bank").await, 202);
    // The other shop runs the same program, and has orders with the same IDs and prices.
    for (order, status) in [(0, "open"), (1, "processing")] {
        assert_eq!(other.click(order, 0, "pm_card").await, 201);
        let foreign = other.intent(order, 0).await;
        let unmarked = json!({ "metadata": { "order": order.to_string(), "round": "0" } });
        for kind in ["succeeded", "payment_failed", "canceled", "processing", "requires_action"] {
            for changes in [json!({}), unmarked.clone(), json!({ "metadata": {} })] {
                assert_eq!(shop.event(kind, &foreign, changes).await, 200);
            }
            assert_eq!(shop.state(order).await, (status.into(), 0), "{kind}");
        }
    }
    assert_eq!(count(&shop.log(), &["ERROR"]), 0);
    assert_eq!(shop.assert_balanced().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_with_another_amount_or_currency_is_reported_and_ships_nothing() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!(shop.click(0, 0, "pm_bank").await, 202);
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(1, 0, "pm_bank").await, 500);
    for order in [0, 1] {
        let intent = shop.intent(order, 0).await;
        for changes in [json!({ "amount": 50 }), json!({ "amount": 5000 }), json!({ "currency": "huf" })] {
            assert_eq!(shop.event("succeeded", &intent, changes).await, 200);
        }
    }
    assert_eq!(shop.pool.number("select count(*) from shipments").await, 0);
    assert_eq!(count(&shop.log(), &["ERROR", "amount", "currency", "pi_"]), 6);

    // The price that counts is that of the click, whether or not the handler has booked it.
    shop.pool.run("update orders set cents = 1").await;
    for order in [0, 1] {
        shop.deliver(order, "succeeded").await;
        assert_eq!(shop.order(order).await["status"], "paid");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_success_for_one_order_is_reported_with_both_payments() {
    let shop = CheckoutShop::without_events().await;
    // A failed round succeeds after the next one, and before the next one.
    for (order, method, code) in [(0, "pm_card", 201), (1, "pm_bank", 202)] {
        assert_eq!([shop.click(order, 0, "pm_declined").await, shop.click(order, 1, method).await], [402, code]);
        let (late, next) = (shop.intent(order, 0).await, shop.intent(order, 1).await);
        assert_eq!(shop.event("succeeded", &late, json!({})).await, 200);
        if code == 202 {
            assert_eq!(shop.event("succeeded", &next, json!({})).await, 200);
        }
        let parts = ["ERROR", OTHERS, late["id"].as_str().unwrap(), next["id"].as_str().unwrap()];
        assert_eq!(count(&shop.log(), &parts), 1);
    }

    // Another event for the same payment is no second success, but another payment in the same round is.
    assert_eq!(shop.click(2, 0, "pm_card").await, 201);
    let intent = shop.intent(2, 0).await;
    for changes in [json!({}), json!({ "id": "pi_second" })] {
        assert_eq!(shop.event("succeeded", &intent, changes).await, 200);
    }
    let log = shop.log();
    assert_eq!([count(&log, &[OTHERS]), count(&log, &[OTHERS, "pi_second"])], [1, 1]);
    assert_eq!(shop.pool.number("select count(*) from shipments").await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_failure_of_another_intent_does_not_end_a_round() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!([shop.click(0, 0, "pm_bank").await, shop.click(1, 0, "pm_declined").await], [202, 402]);
    let other = json!({ "id": shop.intent(1, 0).await["id"] });
    for kind in ["payment_failed", "canceled"] {
        assert_eq!(shop.event(kind, &shop.intent(0, 0).await, other.clone()).await, 200);
        assert_eq!(shop.state(0).await, ("processing".into(), 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ignored_event_is_handled_if_it_is_resent_once_the_shop_wants_it() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_card").await, 500);
    let intent = shop.intent(0, 0).await;
    // The changed bodies stand for a changed handler, because the layer compares only the event's ID.
    let wanted = json!({ "id": "evt_1", "type": "payment_intent.succeeded", "data": { "object": intent } });
    for (pointer, value) in [("/type", "payment_intent.created"), ("/data/object/metadata/shop", "another")] {
        let mut ignored = wanted.clone();
        *ignored.pointer_mut(pointer).unwrap() = value.into();
        assert_eq!((shop.send_event(&ignored).await, shop.state(0).await), (200, ("open".into(), 0)));
    }
    assert_eq!((shop.send_event(&wanted).await, shop.state(0).await), (200, ("paid".into(), 0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_of_a_connected_account_ships_nothing() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!(shop.click(0, 0, "pm_bank").await, 202);
    let mut event = json!({ "type": "payment_intent.succeeded", "account": "acct_1" });
    event["data"]["object"] = shop.intent(0, 0).await;
    event["data"]["object"]["status"] = "succeeded".into();
    for livemode in [false, true] {
        event["id"] = format!("evt_{livemode}").into();
        event["livemode"] = livemode.into();
        assert_eq!((shop.send_event(&event).await, shop.state(0).await), (200, ("processing".into(), 0)));
    }
}
