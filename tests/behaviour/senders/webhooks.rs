//! The webhook preset. `tests/libraries/senders` runs it with real signatures.

use axum::body::Body;
use support::log::Log;
use tower_idempotency::{KeySource, MemoryStore, OnAbandoned, Once};

use super::*;

const ID: Line<'_> = ("webhook-id", "msg_1");
const SIGNED: Line<'_> = ("x-signed", "");

fn webhook<S>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.webhook("tenant", KeySource::header(ID.0.parse().unwrap()), |head, _| head.headers.contains_key(SIGNED.0))
}

/// Amazon SNS repeats only 429 and 5xx, and a sender that obeys `Retry-After` must not use up its attempts at once.
#[track_caller]
fn assert_is_repeated(refusal: &Answer, name: &str) {
    assert!(json(refusal)["type"].as_str().unwrap().ends_with(name), "{refusal:?}");
    assert!(refusal.status == 503 && json(refusal)["status"] == 503, "{refusal:?}");
    assert_eq!(refusal.headers["retry-after"], "60");
}

#[tokio::test]
async fn an_event_that_waits_for_an_operator_is_delivered_again() {
    let shop = EchoShop::open(webhook(layer()).on_abandoned(OnAbandoned::Refuse)).await;
    shop.post(&[ID, SIGNED, ("x-status", "500")], "").await;
    assert_is_repeated(&shop.post(&[ID, SIGNED], "").await, "outcome-unknown");
}

#[tokio::test]
async fn an_event_that_is_half_done_is_delivered_again_whatever_its_handler_responds() {
    let handler = async |attempt: Attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        StatusCode::NOT_FOUND
    };
    let app = Router::new().route("/", any(handler)).route_layer(webhook(layer()).recommended());
    let delivery = Request::post("/").header(ID.0, ID.1).header(SIGNED.0, SIGNED.1).body(Body::empty());
    assert_eq!(app.oneshot(delivery.unwrap()).await.unwrap().status(), 503);
}

#[tokio::test]
async fn a_signature_that_cannot_be_checked_is_logged_and_delivered_again() {
    let (log, _guard) = Log::start();
    let shop = EchoShop::open(layer().webhook_async(
        "tenant",
        KeySource::header(ID.0.parse().unwrap()),
        async |head, body| {
            tokio::task::yield_now().await;
            if head.headers.contains_key("x-down") { Err("no certificate".into()) } else { Ok(body == "signed") }
        },
    ))
    .await;
    for _ in 0..2 {
        assert_is_repeated(&shop.post(&[ID, ("x-down", "")], "signed").await, "refused");
    }
    assert_eq!((log.lines(&["WARN"]).len(), log.lines(&["WARN", "no certificate"]).len()), (1, 1));
    assert_eq!(shop.post(&[ID], "forged").await.problem(), "bad-signature");
    assert_eq!(json(&shop.post(&[ID], "signed").await)["attempt"], 1);
    assert!(shop.post(&[ID], "signed").await.is_replay());
    assert_eq!(shop.post(&[ID], "forged").await.problem(), "bad-signature");
}

#[tokio::test]
async fn a_delivery_that_broke_off_is_delivered_again() {
    let broken = Body::from_stream(futures_util::stream::iter([Err::<Vec<u8>, _>("reset")]));
    let response = EchoShop::open(webhook(layer())).await.app.oneshot(Request::post("/pay").body(broken).unwrap());
    assert_eq!(response.await.unwrap().status(), 503);
}

#[tokio::test(start_paused = true)]
async fn a_webhook_is_remembered_for_35_days() {
    let shop = EchoShop::open(webhook(IdempotencyLayer::new(MemoryStore::new()))).await;
    for (hours, runs) in [(0, 1), (35 * 24 - 1, 1), (2, 2)] {
        assert_eq!(shop.runs_after(hours, [ID, SIGNED]).await, runs);
    }
}

#[tokio::test]
async fn a_failed_event_runs_again_with_a_new_body_until_it_gets_2xx() {
    let shop = EchoShop::open(webhook(layer())).await;
    for (attempt, status) in (1..).zip(["500", "404", "302", "503", "200"]) {
        assert_eq!(json(&shop.post(&[ID, SIGNED, ("x-status", status)], status).await)["attempt"], attempt);
    }
    let duplicate = shop.send("POST", "/pay?retry=5", &[ID, SIGNED, JSON], "later").await;
    assert!(duplicate.status == 200 && duplicate.is_replay());
}

#[tokio::test]
async fn an_unsigned_delivery_neither_uses_up_an_id_nor_reads_its_response() {
    let store = fresh_store();
    for (records, layer) in [webhook(layer_on(&store)), webhook(layer_on(&store)).key_headers([ID.0.parse().unwrap()])]
        .into_iter()
        .enumerate()
    {
        let shop = EchoShop::open(layer).await;
        for (method, lines) in [("POST", &[ID][..]), ("POST", &[]), ("PUT", &[ID])] {
            assert_eq!(shop.send(method, "/pay", lines, "").await.problem(), "bad-signature");
        }
        assert_eq!((store.len().await, shop.runs.total()), (records, 0));
        assert_eq!(json(&shop.post(&[ID, SIGNED], "").await)["attempt"], 1);
    }
}

#[tokio::test]
async fn a_duplicate_gets_2xx_only_after_the_event_is_done_even_without_a_stored_response() {
    let shop = EchoShop::open(webhook(layer().response_limit(1).wait(Duration::from_millis(1)))).await;
    let first = tokio::spawn(shop.post(&[ID, SIGNED, HOLD], ""));
    shop.runs.reach(1).await;
    assert_is_repeated(&shop.post(&[ID, SIGNED], "").await, "in-flight");
    shop.gate.notify_one();
    assert_eq!(first.await.unwrap().status, 201);
    assert_eq!(shop.post(&[ID, SIGNED], "").await.status, 200);
    assert_eq!(shop.runs.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_waits_for_a_running_event() {
    let shop = EchoShop::open(webhook(IdempotencyLayer::new(MemoryStore::new()))).await;
    let held = Request::post("/pay").header(ID.0, ID.1).header(SIGNED.0, "").header(HOLD.0, "");
    tokio::spawn(shop.app.clone().oneshot(held.body(String::new()).unwrap()));
    shop.runs.reach(1).await;
    let finish = async {
        tokio::time::sleep(Duration::from_secs(9)).await;
        shop.gate.notify_one();
    };
    assert_eq!(tokio::join!(shop.runs_after(0, [ID, SIGNED]), finish).0, 1);
}

#[tokio::test]
async fn events_that_were_booked_without_the_preset_stay_booked() {
    let layer = layer().scope(caller);
    EchoShop::open(layer.clone()).await.post(&[KEY], "first").await;
    Once::from(layer.clone()).key("tenant", ID.1).run(async |_| Ok::<_, ()>(())).await.unwrap();
    let shop = EchoShop::open(webhook(layer)).await;
    for id in [KEY.1, ID.1] {
        assert!(shop.post(&[(ID.0, id), SIGNED], "second").await.is_replay());
    }
}

#[tokio::test]
async fn a_webhook_by_get_runs_only_for_a_signed_get_if_head_has_its_own_handler() {
    for (has_head_handler, unverified_runs) in [(true, 0), (false, 2)] {
        let runs = Runs::default();
        let counter = runs.clone();
        let route = axum::routing::get(async move || counter.count().to_string());
        let route = if has_head_handler { route.head(async || ()) } else { route };
        let layer = webhook(layer()).methods([http::Method::GET, http::Method::POST]);
        let shop = EchoShop::with(|_| Router::new().route("/", route).route_layer(layer)).await;
        for lines in [&[ID][..], &[ID, SIGNED]] {
            assert_eq!(shop.send("HEAD", "/", lines, "").await.status, 200);
        }
        assert_eq!(shop.send("GET", "/", &[ID], "").await.problem(), "bad-signature");
        assert_eq!(runs.total(), unverified_runs);
        for _ in 0..2 {
            assert_eq!(shop.send("GET", "/", &[ID, SIGNED], "").await.text(), (unverified_runs + 1).to_string());
        }
    }
}
