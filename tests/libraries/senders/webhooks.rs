//! Webhook deliveries that are signed by the senders' own libraries.

use std::{
    process::Command,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use axum::{
    Router,
    body::to_bytes,
    http::{HeaderName, Request, StatusCode, request::Builder},
    routing::post,
};
use standardwebhooks::Webhook;
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, KeySource, MemoryStore};

use self::stripe_recipe::stripe;
use crate::{
    recipes::standard_webhooks::{standard, standard_route},
    two_instances::{Link, Work, survives_failover_and_crash},
};

#[rustfmt::skip]
#[path = "../../behaviour/senders/recipes/stripe.rs"]
mod stripe_recipe;

const SECRET: &str = "whsec_dGVzdHRlc3R0ZXN0";

fn sign_standard(secret: &str, time: u64, body: &str) -> Builder {
    let signature = Webhook::new(secret).unwrap().sign("msg_1", time as i64, body.as_bytes()).unwrap();
    Request::post("/")
        .header("webhook-id", "msg_1")
        .header("webhook-timestamp", time)
        .header("webhook-signature", signature)
}

fn sign_stripe(secret: &str, time: u64, body: &str) -> Builder {
    let sign = "require('stripe').webhooks.generateTestHeaderString(JSON.parse(process.argv[1]))";
    let options = serde_json::json!({ "secret": secret, "timestamp": time, "payload": body }).to_string();
    let signed = Command::new("node").args(["--print", sign, &options]).output().unwrap();
    assert!(signed.status.success(), "`just setup` installs the library: {signed:?}");
    Request::post("/").header("stripe-signature", signed.stdout.trim_ascii())
}

/// Delivers forgeries, an event whose first run fails, and duplicates. `sign` gets a secret, a time and a body.
async fn check(layer: IdempotencyLayer<MemoryStore>, sign: fn(&str, u64, &str) -> Builder) {
    let book =
        async |attempt: Attempt, body: String| if attempt.is_rerun() { Ok(body) } else { Err(StatusCode::BAD_GATEWAY) };
    let app = Router::new().route("/", post(book)).route_layer(layer);
    let event = |delivery: u8| format!(r#"{{"id":"evt_1","name":"Müller","pending_webhooks":{delivery}}}"#);
    let deliver =
        async |head: Builder, delivery| app.clone().oneshot(head.body(event(delivery)).unwrap()).await.unwrap();
    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    for forged in [
        Request::post("/").header("webhook-id", "msg_1"),
        sign("whsec_b3RoZXJz", now(), &event(1)),
        sign(SECRET, now() - 600, &event(1)),
        sign(SECRET, now(), &event(9)),
    ] {
        assert_eq!(deliver(forged, 1).await.status(), 400);
    }
    assert_eq!(deliver(sign(SECRET, now(), &event(1)), 1).await.status(), 502);
    for (delivery, days) in [(2, 0), (3, 4), (4, 26)] {
        tokio::time::advance(Duration::from_secs(days * 86_400)).await;
        let response = deliver(sign(SECRET, now(), &event(delivery)), delivery).await;
        assert_eq!(response.status(), 200);
        assert_eq!(to_bytes(response.into_body(), 1000).await.unwrap(), event(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_standard_webhook_is_booked_once() {
    check(standard(MemoryStore::new(), "webhook/bank", SECRET.to_owned()), sign_standard).await;
}

#[tokio::test(start_paused = true)]
async fn an_event_of_stripe_is_booked_once() {
    check(stripe(MemoryStore::new(), "webhook/stripe", SECRET.to_owned()), sign_stripe).await;
}

/// The scope is the endpoint's name as it is, so passing the scope of an earlier recipe keeps its stored events.
async fn check_endpoints(
    recipe: fn(Arc<MemoryStore>, &str) -> IdempotencyLayer<Arc<MemoryStore>>,
    sign: fn(&str, u64, &str) -> Builder,
) {
    let store = Arc::new(MemoryStore::new());
    let event = r#"{"id":"evt_1"}"#;
    let delivery = sign(SECRET, UNIX_EPOCH.elapsed().unwrap().as_secs(), event).body(event.to_owned()).unwrap();
    for (endpoint, is_replay) in [("webhook/billing", false), ("webhook/shipping", false), ("webhook/billing", true)] {
        let scope = post(async |attempt: Attempt| attempt.scope().as_str().to_owned());
        let app = Router::new().route("/", scope).route_layer(recipe(Arc::clone(&store), endpoint));
        let response = app.oneshot(delivery.clone()).await.unwrap();
        assert_eq!(response.headers().contains_key("idempotent-replayed"), is_replay);
        assert_eq!(to_bytes(response.into_body(), 1000).await.unwrap(), endpoint);
    }
}

#[tokio::test]
async fn two_endpoints_on_one_store_each_handle_an_event() {
    check_endpoints(|store, name| standard(store, name, SECRET.to_owned()), sign_standard).await;
    check_endpoints(|store, name| stripe(store, name, SECRET.to_owned()), sign_stripe).await;
}

async fn check_failover(recipe: fn(Link) -> IdempotencyLayer<Link>, sign: fn(&str, u64, &str) -> Builder) {
    let event = r#"{"id":"evt_1"}"#;
    let delivery = sign(SECRET, UNIX_EPOCH.elapsed().unwrap().as_secs(), event).body(event.to_owned()).unwrap();
    let start = async |link, work: Work| {
        let app = Router::new().route("/", post(move || work.run())).route_layer(recipe(link));
        let delivery = delivery.clone();
        async move || app.clone().oneshot(delivery.clone()).await.unwrap().status().as_u16()
    };
    let retries = survives_failover_and_crash(start).await;
    assert!(retries.rejections.iter().all(|status| *status == 503), "{retries:?}");
    assert!(retries.slowest <= Duration::from_secs(12), "the preset's wait plus the work: {retries:?}");
}

#[tokio::test(start_paused = true)]
async fn a_standard_webhook_survives_a_failover() {
    check_failover(|link| standard(link, "webhook/bank", SECRET.to_owned()), sign_standard).await;
}

#[tokio::test(start_paused = true)]
async fn an_event_of_stripe_survives_a_failover() {
    check_failover(|link| stripe(link, "webhook/stripe", SECRET.to_owned()), sign_stripe).await;
}

#[test]
#[should_panic = "secret"]
fn an_empty_secret_is_a_mistake() {
    let _ = stripe(MemoryStore::new(), "webhook/stripe", String::new());
}

#[test]
#[should_panic = "empty secret"]
fn an_empty_standard_secret_is_a_mistake() {
    let _ = standard(MemoryStore::new(), "webhook/bank", String::new());
}

/// The library removes the prefix, which leaves an empty key.
#[test]
#[should_panic = "empty secret"]
fn a_standard_secret_that_is_only_its_prefix_is_a_mistake() {
    let _ = standard(MemoryStore::new(), "webhook/bank", "whsec_".to_owned());
}

#[test]
#[should_panic = "empty secret"]
fn a_blank_standard_secret_is_a_mistake() {
    let _ = standard(MemoryStore::new(), "webhook/bank", "whsec_\n".to_owned());
}

/// The recipe's route, whose handler responds with the event's key.
fn standard_app() -> Router {
    let layer = standard(MemoryStore::new(), "webhook/bank", SECRET.to_owned());
    let receive = post(async |attempt: Attempt| attempt.key().as_str().to_owned());
    Router::new().route("/", standard_route(receive.route_layer(layer), SECRET))
}

#[tokio::test]
async fn each_challenge_gets_its_own_answer_and_uses_up_no_event_id() {
    let app = standard_app();
    let signed = || sign_standard(SECRET, UNIX_EPOCH.elapsed().unwrap().as_secs(), "");
    for (head, challenge) in [(Request::post("/"), "one"), (signed(), "two"), (signed(), "three")] {
        let request = head.header("webhook-challenge", challenge).body(String::new()).unwrap();
        let response = app.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), 204);
        let answer = response.headers()["webhook-challenge-response"].to_str().unwrap();
        Webhook::new(SECRET).unwrap().verify_endpoint_verification_response(challenge, answer).unwrap();
    }
    let unreadable = Request::post("/").header("webhook-challenge", &b"\xff"[..]).body(String::new()).unwrap();
    assert_eq!(app.clone().oneshot(unreadable).await.unwrap().status(), 400);

    let event = app.oneshot(signed().body(String::new()).unwrap()).await.unwrap();
    assert!(event.status() == 200 && !event.headers().contains_key("idempotent-replayed"), "{event:?}");
}

fn sign_svix(secret: &str, time: u64, body: &str) -> Builder {
    let mut head = Request::post("/");
    for (name, value) in sign_standard(secret, time, body).headers_ref().unwrap() {
        head = head.header(name.as_str().replace("webhook-", "svix-"), value);
    }
    head
}

#[tokio::test]
async fn the_default_headers_of_svix_are_verified_and_name_the_same_event() {
    let app = standard_app();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let deliver = async |head: Builder| app.clone().oneshot(head.body("{}".to_owned()).unwrap()).await.unwrap();
    assert_eq!(deliver(sign_svix("whsec_b3RoZXJz", now, "{}")).await.status(), 400);
    // The key must be the ID that the signature covers.
    assert_eq!(deliver(sign_svix(SECRET, now, "{}").header("webhook-id", "msg_2")).await.status(), 400);

    let first = deliver(sign_svix(SECRET, now, "{}")).await;
    assert_eq!(first.status(), 200);
    assert_eq!(to_bytes(first.into_body(), 1000).await.unwrap(), "msg_1");
    for head in [sign_svix(SECRET, now, "{}"), sign_standard(SECRET, now, "{}")] {
        assert!(deliver(head).await.headers().contains_key("idempotent-replayed"));
    }
}

#[tokio::test]
async fn a_standard_webhook_finds_the_events_of_the_earlier_recipe() {
    let store = Arc::new(MemoryStore::new());
    let id = KeySource::header(HeaderName::from_static("webhook-id"));
    let earlier = IdempotencyLayer::new(Arc::clone(&store)).webhook("webhook/bank", id, |_, _| true);
    let delivery = sign_standard(SECRET, UNIX_EPOCH.elapsed().unwrap().as_secs(), "{}").body("{}".to_owned()).unwrap();
    for (layer, is_replay) in [(earlier, false), (standard(store, "webhook/bank", SECRET.to_owned()), true)] {
        let app = Router::new().route("/", post(async || ())).route_layer(layer);
        let response = app.oneshot(delivery.clone()).await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers().contains_key("idempotent-replayed"), is_replay);
    }
}
