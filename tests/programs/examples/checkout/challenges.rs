//! 3-D Secure. Whoever has the client secret can pay its intent until the gateway has canceled it.

use serde_json::{Value, json};

use super::{CheckoutShop, count};

impl CheckoutShop {
    /// Pays with a card that needs a challenge, and returns the client secret.
    async fn begin_challenge(&self, order: usize, round: u64) -> Value {
        let click = json!({ "order": order.to_string(), "round": round, "method": "pm_3ds" });
        let (status, body) = self.post("charges", click).await;
        assert_eq!((status, &body["status"]), (202, &json!("requires_action")));
        body["client_secret"].clone()
    }

    /// Ends a challenge as the browser does, and returns the gateway's status.
    async fn end_challenge(&self, secret: &Value, passed: bool) -> u16 {
        let form = [("client_secret", secret.as_str().unwrap()), ("passed", &passed.to_string())];
        self.http.post(format!("{}/challenge", self.gateway_url)).form(&form).send().await.unwrap().status().as_u16()
    }

    async fn cancel(&self, order: usize, round: u64) -> (u16, Value) {
        let (status, body) = self.post("charges/cancel", json!({ "order": order.to_string(), "round": round })).await;
        (status, body["status"].clone())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_challenge_goes_to_the_client_and_the_webhook_finishes_the_order() {
    let shop = CheckoutShop::without_events().await;
    let secret = shop.begin_challenge(0, 0).await;
    // A second click and a reload show the same challenge, and no other payment can begin.
    assert_eq!(
        [shop.begin_challenge(0, 0).await, shop.order(0).await["client_secret"].clone()],
        [secret.clone(), secret.clone()]
    );
    assert_eq!([shop.click(0, 0, "pm_card").await, shop.click(0, 1, "pm_card").await], [202, 409]);
    assert_eq!((shop.end_challenge(&secret, true).await, shop.state(0).await), (200, ("requires_action".into(), 0)));
    shop.deliver(0, "succeeded").await;
    shop.deliver(0, "requires_action").await;
    assert_eq!(shop.order(0).await, json!({ "cents": 1000, "round": 0, "status": "paid" }));
    assert_eq!(shop.assert_balanced().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_challenge_is_canceled_before_the_next_round_even_after_its_keys_have_expired() {
    let shop = CheckoutShop::without_events().await;
    let secret = shop.begin_challenge(0, 0).await;
    shop.pool.run("delete from idempotency_keys; delete from gateway.keys").await;
    assert_eq!([shop.click(0, 0, "pm_card").await, shop.click(0, 1, "pm_card").await], [409, 409]);
    assert_eq!(shop.order(0).await["client_secret"], secret);
    assert_eq!(shop.cancel(0, 0).await, (200, json!("open")));
    assert_eq!(shop.end_challenge(&secret, true).await, 400);

    // An old tab cannot cancel the challenge of a later round.
    let secret = shop.begin_challenge(0, 1).await;
    assert_eq!(shop.cancel(0, 0).await, (200, json!("requires_action")));
    assert_eq!((shop.end_challenge(&secret, true).await, shop.assert_balanced().await), (200, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_can_neither_see_nor_cancel_a_challenge() {
    let shop = CheckoutShop::without_events().await;
    shop.begin_challenge(0, 0).await;
    shop.pool.run("update tokens set user_id = 2").await;
    let page = shop.send(|url| shop.http.get(format!("{url}/v1/orders/0"))).await.unwrap();
    assert_eq!([page.0, shop.cancel(0, 0).await.0, shop.click(0, 0, "pm_3ds").await], [404, 404, 409]);
    assert_eq!(shop.intent(0, 0).await["status"], "requires_action");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_challenge_opens_the_next_round_only_when_its_intent_is_canceled() {
    let shop = CheckoutShop::without_events().await;
    let secret = shop.begin_challenge(0, 0).await;
    assert_eq!(shop.end_challenge(&secret, false).await, 200);
    // The same holds if the intent has been processing in between.
    let intent = shop.intent(0, 0).await;
    shop.reject(Some(429)).await;
    for (kind, code, status) in [
        ("payment_failed", 500, "requires_action"),
        ("processing", 200, "processing"),
        ("requires_action", 200, "processing"),
        ("payment_failed", 500, "processing"),
    ] {
        assert_eq!((shop.event(kind, &intent, json!({})).await, shop.state(0).await), (code, (status.into(), 0)));
        assert_eq!(shop.click(0, 1, "pm_card").await, 409);
    }
    shop.reject(None).await;
    shop.deliver(0, "payment_failed").await;
    assert_eq!((shop.state(0).await, shop.end_challenge(&secret, true).await), (("open".into(), 1), 400));
    assert_eq!((shop.click(0, 1, "pm_card").await, shop.assert_balanced().await), (201, 1));
    assert_eq!(count(&shop.log(), &["ERROR", "reason 429"]), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_challenge_that_succeeds_just_before_it_is_canceled_pays_the_order() {
    let shop = CheckoutShop::without_events().await;
    let secret = shop.begin_challenge(0, 0).await;
    shop.end_challenge(&secret, true).await;
    assert_eq!(shop.cancel(0, 0).await, (200, json!("paid")));

    // The shopper has tried the intent again before the event of its failure arrives.
    let secret = shop.begin_challenge(1, 0).await;
    assert_eq!([shop.end_challenge(&secret, false).await, shop.end_challenge(&secret, true).await], [200, 200]);
    shop.deliver(1, "payment_failed").await;
    assert_eq!(shop.state(1).await, ("paid".into(), 0));
    assert_eq!([shop.click(0, 1, "pm_card").await, shop.click(1, 1, "pm_card").await], [409, 409]);
    assert_eq!(shop.assert_balanced().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_without_a_reply_opens_no_round_until_the_gateway_confirms_it() {
    let shop = CheckoutShop::without_events().await;
    for order in [0, 1] {
        shop.begin_challenge(order, 0).await;
        shop.proxy.lose_answers_to(Some(b"/v1/payment_intents/"));
        assert_eq!([shop.cancel(order, 0).await.0, shop.click(order, 1, "pm_card").await], [500, 409]);
        assert_eq!(shop.state(order).await, ("requires_action".into(), 0));
        shop.proxy.heal();
    }
    assert_eq!(shop.cancel(0, 0).await, (200, json!("open")));
    shop.deliver(1, "canceled").await;
    assert_eq!([shop.click(0, 1, "pm_card").await, shop.click(1, 1, "pm_card").await], [201, 201]);
    assert_eq!(shop.assert_balanced().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_challenge_whose_reply_was_lost_is_not_revived_by_the_retry() {
    let shop = CheckoutShop::without_events().await;
    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(0, 0, "pm_3ds").await, 500);
    shop.proxy.heal();
    shop.deliver(0, "requires_action").await;
    assert!(shop.order(0).await["client_secret"].is_string());
    assert_eq!(shop.cancel(0, 0).await, (200, json!("open")));
    let retry = shop.post("charges", json!({ "order": "0", "round": 0, "method": "pm_3ds" })).await;
    assert_eq!(retry, (402, json!({ "status": "open", "round": 1 })));
    assert_eq!((shop.click(0, 1, "pm_card").await, shop.assert_balanced().await), (201, 1));
}
