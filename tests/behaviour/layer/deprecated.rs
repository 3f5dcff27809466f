//! Deprecated names still behave as they did in earlier releases.

#![expect(deprecated, reason = "they are the subject")]

use std::panic::catch_unwind;

use support::prelude::*;
use tower_idempotency::{CutShort, NothingExecuted, StoreOutage::Proceed};

type Options = fn(IdempotencyLayer<MemoryStore>) -> IdempotencyLayer<MemoryStore>;

fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new())
}

/// Sends a request whose handler writes in its transaction, if it has one, and responds with this head.
async fn respond(layer: &IdempotencyLayer<impl Store>, key: &str, head: http::response::Builder) -> Answer {
    let response = head.body(Full::default()).unwrap();
    let handler = move |request: Request<_>| {
        request.extensions().get::<Pen>().iter().for_each(|pen| pen.write(response.status().as_str()));
        std::future::ready(Ok(response.clone()))
    };
    call(layer, key, handler).await.unwrap()
}

#[tokio::test]
async fn the_markers_and_then_store_when_decide_what_a_retry_gets() {
    let head = Response::builder;
    for (head, next_attempt) in [
        (head().status(503), None),
        (head().status(404), Some("1")),
        (head().extension(NothingExecuted), Some("1")),
        (head().status(404).extension(CutShort), Some("2")),
        (head().extension(NothingExecuted).extension(CutShort), Some("2")),
        (head().extension(NothingExecuted).extension(Outcome::Interrupted), Some("2")),
    ] {
        let layer = layer().store_when(|head| head.status != 404);
        respond(&layer, "k", head).await;
        let retry = charge(&layer, "k", &Charges::free()).await;
        assert_eq!((!retry.is_replay()).then(|| retry.headers["x-attempt"].to_str().unwrap()), next_attempt);
    }
}

#[tokio::test]
async fn header_names_the_only_header_with_a_key() {
    let layer = layer().header(HeaderName::from_static("x-request-id")).require_key();
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "key-missing");
    let request = Request::post("/pay").header("x-request-id", "k").body(String::new()).unwrap();
    assert_eq!(pay(&Charges::free(), &layer).oneshot(request).await.unwrap().status(), 201);
}

#[tokio::test]
async fn never_replay_adds_one_name_and_is_replaced_by_a_list() {
    let etag = || http::header::ETAG;
    for (layer, replayed) in [
        (layer().never_replay(etag()), [false, false]),
        (layer().never_replay(etag()).replay_set_cookie(), [true, false]),
        (layer().never_replay(["etag".parse().unwrap()]), [true, false]),
        (layer().never_replay(etag()).never_replay([]), [true, true]),
    ] {
        let head = || Response::builder().header("set-cookie", "a=1").header("etag", "1");
        let (_, retry) = twice(|| respond(&layer, "k", head())).await;
        assert_eq!(["set-cookie", "etag"].map(|name| retry.headers.contains_key(name)), replayed);
    }
}

#[tokio::test]
async fn the_method_transactional_keeps_the_options_and_commit_when_decides_what_commits() {
    let ledger = Ledger::new();
    let layer = IdempotencyLayer::new(ledger.clone()).commit_when(|head| head.status == 402).transactional();
    for status in ["201", "402"] {
        twice(|| respond(&layer, status, Response::builder().status(status))).await;
    }
    assert_eq!(ledger.entries(), ["402"]);
}

#[tokio::test]
async fn the_options_for_refusals_combine_and_answer_with_comes_last() {
    let layer = layer()
        .answer_with(|_, response| response.map(|body| body.to_ascii_uppercase().into()))
        .scope(|_| None)
        .challenge(HeaderValue::from_static("Basic"))
        .documentation("https://shop.example/keys")
        .problem_types("urn:shop:")
        .retry_after(5);

    let malformed = charge(&layer, "a b", &Charges::free()).await;
    assert_eq!(malformed.headers["link"], r#"<https://shop.example/keys>; rel="describedby"; type="text/html""#);
    assert!(malformed.text().contains(r#""TYPE":"URN:SHOP:KEY-MALFORMED""#), "{malformed:?}");
    assert!(!malformed.headers.contains_key("www-authenticate") && !malformed.headers.contains_key("retry-after"));

    let unknown = charge(&layer, "k", &Charges::free()).await;
    assert_eq!(unknown.headers["www-authenticate"], "Basic");
    assert!(!unknown.headers.contains_key("link"));
}

#[tokio::test(start_paused = true)]
async fn retry_after_never_goes_beyond_the_rest_of_the_lease() {
    let (layer, charges) = (layer().retry_after(25).max_runs(1), Charges::held());
    let _running = charges.begin(charge(&layer, "k", &charges)).await;
    assert_eq!(charge(&layer, "k", &charges).await.headers["retry-after"], "25");
    sleep(Duration::from_millis(8500)).await;
    assert_eq!(charge(&layer, "k", &charges).await.headers["retry-after"], "21");
    assert_eq!(charge(&layer, "one-too-many", &charges).await.headers["retry-after"], "25");
}

#[tokio::test]
async fn the_verdict_answer_is_stored_and_store_outage_proceeds() {
    let ask = OnAbandoned::ask(async |_| Verdict::Answer(Response::new("paid".into())));
    let (store, layer) = faulty();
    let (layer, charges) = (layer.on_abandoned(ask).on_outage(Proceed), Charges::free());
    interrupt(&layer, "k").await;
    assert_eq!(twice(|| charge(&layer, "k", &charges)).await.1.text(), "paid");

    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(charge(&layer, "another", &charges).await.text(), "charge 1");
}

#[test]
fn invalid_values_panic_in_the_setter() {
    let invalid: [Options; 4] = [
        |layer| layer.header(http::header::COOKIE),
        |layer| layer.documentation("https://shop.example/>"),
        |layer| layer.documentation(""),
        |layer| layer.problem_types("a b"),
    ];
    assert_eq!(invalid.map(|options| catch_unwind(|| options(layer())).is_err()), [true; 4]);
}
