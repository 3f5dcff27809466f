//! Payments that were started by the examples of 0.1.5 and 0.1.6, whose gateway calls have other fields. The payment
//! intents of 0.1.5 name no shop.

use std::time::Duration;

use axum::{
    Json, Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use serde_json::{Value, json};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, KeySource, PostgresStore};

use super::Shop;

const OPTIONS_OF_0_1_5: &[(&str, &str)] = &[
    ("error_on_requires_action", "true"),
    ("automatic_payment_methods[enabled]", "true"),
    ("automatic_payment_methods[allow_redirects]", "never"),
];

/// Makes this decision for a card payment of order 0, calls the gateway with these options, and loses the reply.
async fn begin(shop: &Shop, purchase: Value, options: &[(&'static str, &str)]) {
    let (http, url) = (shop.http.clone(), format!("{}/v1/payment_intents", shop.gateway_url));
    let options = Vec::from_iter(options.iter().map(|&(name, value)| (name, value.to_owned())));
    let pay = async move |attempt: Attempt, Json(purchase): Json<Value>| {
        let purchase = attempt.decide("purchase", async || Ok::<_, StatusCode>(purchase)).await?;
        let charge = attempt.step("charge", async |key| {
            let fields = [
                ("amount", "1000"),
                ("currency", "eur"),
                ("payment_method", "pm_card"),
                ("confirm", "true"),
                ("metadata[order]", "0"),
                ("metadata[round]", "0"),
                ("metadata[key]", &key),
            ];
            let fields = [fields.map(|(name, value)| (name, value.to_owned())).to_vec(), options].concat();
            let key = key + purchase["key_suffix"].as_str().unwrap_or_default();
            let call = http.post(url).bearer_auth("sk_example").header("idempotency-key", &key).form(&fields);
            assert_eq!(call.send().await.unwrap().status(), 200);
            Err::<(), _>(StatusCode::BAD_GATEWAY)
        });
        charge.await
    };
    let layer = IdempotencyLayer::new(PostgresStore::new(shop.database.pool(2).await))
        .resumable()
        .key_source(KeySource::json_fields(["/order", "/round"]))
        .scope(|_| Some("1".into()))
        // This only marks the record for the example's recovery.
        .recover_from("purchase", async |_, _: Value| StatusCode::BAD_GATEWAY)
        .recover_after(Duration::from_secs(86_400));
    let request = Request::post("/").header("content-type", "application/json").body(Body::from(purchase.to_string()));
    let response = Router::new().route("/", post(pay)).route_layer(layer).oneshot(request.unwrap()).await;
    assert_eq!(response.unwrap().status(), 502);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresolved_charge_of_the_earlier_example_is_replayed_with_its_own_key_and_fields() {
    let shop = Shop::without_events().await;
    begin(&shop, json!({ "order": "0", "round": 0, "method": "pm_card", "cents": 1000 }), OPTIONS_OF_0_1_5).await;
    assert_eq!([shop.click(0, 0, "pm_card-2").await, shop.click(0, 1, "pm_card-2").await], [400, 409]);
    shop.recover().await;
    assert_eq!((shop.state(0).await, shop.assert_balanced().await), (("paid".into(), 0), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresolved_card_payment_of_0_1_6_is_replayed_with_its_mandate() {
    let shop = Shop::without_events().await;
    let id = shop.pool.text("select id from shop").await;
    let options = [
        ("automatic_payment_methods[enabled]", "true"),
        ("use_stripe_sdk", "true"),
        ("return_url", "https://shop.example/checkout"),
        ("mandate_data[customer_acceptance][type]", "online"),
        ("mandate_data[customer_acceptance][online][ip_address]", "127.0.0.1"),
        ("mandate_data[customer_acceptance][online][user_agent]", "unknown"),
        ("metadata[shop]", &id),
        ("metadata[cents]", "1000"),
    ];
    let purchase = json!({
        "order": "0", "round": 0, "method": "pm_card", "cents": 1000,
        "options": options, "key_suffix": "-0123456789abcdef",
    });
    begin(&shop, purchase, &options).await;
    shop.recover().await;
    assert_eq!((shop.state(0).await, shop.assert_balanced().await), (("paid".into(), 0), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_processing_payment_of_the_earlier_example_is_finished_by_its_event() {
    let shop = Shop::without_events().await;
    shop.pool.run("insert into payments values ('0', 0, 'pi_old', 'processing')").await;
    let intent =
        json!({ "id": "pi_old", "amount": 1000, "currency": "eur", "metadata": { "order": "0", "round": "0" } });
    for (changes, status) in [(json!({ "amount": 50 }), "processing"), (json!({}), "paid")] {
        assert_eq!((shop.event("succeeded", &intent, changes).await, shop.state(0).await), (200, (status.into(), 0)));
    }
}
