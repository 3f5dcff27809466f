//! A streamed response obeys the rules of a buffered one. Each test tries every way in which a response is delivered.

use http::{HeaderMap, response};
use support::prelude::*;
use tower_idempotency::StatusOnly;

const PIECE: &str = "data: 1\n\n";
const PIECES: usize = 4;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Delivery {
    Buffered,
    /// The header asks for a stream.
    Declared(&'static str, &'static str),
    /// The body outlasts `response_time` after its first piece.
    Slow,
}

type Options = fn(IdempotencyLayer<Arc<MemoryStore>>) -> IdempotencyLayer<Arc<MemoryStore>>;

/// A request and its retry.
struct Exchange {
    first: Answer,
    retry: Answer,
    runs: usize,
    /// The record's response as text.
    stored: String,
}

/// The response repeats the headers of `head` as its trailers.
async fn each_delivery(options: Options, head: fn() -> response::Builder, check: impl Fn(Exchange)) {
    for delivery in [
        Delivery::Buffered,
        Delivery::Declared("content-type", "text/event-stream"),
        Delivery::Declared("x-accel-buffering", "no"),
        Delivery::Slow,
    ] {
        println!("{delivery:?}");
        let store = Arc::new(MemoryStore::new());
        let layer = options(IdempotencyLayer::new(Arc::clone(&store))).response_time(SECOND);
        let runs = Runs::default();
        let counted = runs.clone();
        let service = layer.layer(service_fn(move |_| {
            counted.count();
            async move { Ok::<_, Infallible>(respond(head(), delivery)) }
        }));
        let send = async || {
            let request = Request::post("/").header("idempotency-key", "k").body(String::new()).unwrap();
            let (head, body) = service.clone().oneshot(request).await.unwrap().into_parts();
            let body = body.collect().await.unwrap();
            let trailers = body.trailers().cloned();
            Answer { status: head.status, headers: head.headers, body: body.to_bytes(), trailers }
        };
        let first = send().await;
        assert_eq!(first.text(), PIECE.repeat(PIECES));
        let stored = match store.lookup(&record("k")).await.unwrap().map(|record| record.state) {
            Some(State::Completed(response)) => String::from_utf8_lossy(response.as_encoded()).into_owned(),
            _ => String::new(),
        };
        check(Exchange { first, retry: send().await, runs: runs.total(), stored });
    }
}

fn respond(head: response::Builder, delivery: Delivery) -> Response<Reply> {
    let trailers = Frame::trailers(head.headers_ref().unwrap().clone());
    let head = if let Delivery::Declared(name, value) = delivery { head.header(name, value) } else { head };
    let pieces = stream::iter(0..PIECES).then(move |number| async move {
        if delivery == Delivery::Slow && number == 1 {
            sleep(2 * SECOND).await;
        }
        Frame::data(Bytes::from(PIECE))
    });
    framed(head, pieces.chain(stream::iter([trailers])))
}

fn created() -> response::Builder {
    Response::builder().status(201).header("x-order", "7")
}

/// Returns whether the headers have this field, and whether the trailers have it.
fn has(answer: &Answer, name: &str) -> [bool; 2] {
    [Some(&answer.headers), answer.trailers.as_ref()].map(|it| it.is_some_and(|it: &HeaderMap| it.contains_key(name)))
}

fn assert_stripped(name: &str, Exchange { first, retry, stored, .. }: Exchange) {
    assert!(retry.is_replay() && retry.body == first.body, "{retry:?}");
    assert_eq!([has(&first, name), has(&retry, name), has(&retry, "x-order")], [[true; 2], [false; 2], [true; 2]]);
    assert!(stored.contains(PIECE) && !stored.contains("secret"), "{stored}");
}

fn assert_only_the_status_is_stored(Exchange { retry, runs, stored, .. }: Exchange) {
    assert_done_but_not_replayable(&retry);
    assert!(runs == 1 && !stored.contains(PIECE) && !stored.contains("x-order"), "{runs} runs, {stored}");
}

#[tokio::test(start_paused = true)]
async fn stripped_headers_and_trailers_are_not_stored_however_a_response_is_delivered() {
    each_delivery(|it| it, || created().header("set-cookie", "secret"), |it| assert_stripped("set-cookie", it)).await;
    let options: Options = |layer| layer.never_replay(HeaderName::from_static("x-token"));
    each_delivery(options, || created().header("x-token", "secret"), |it| assert_stripped("x-token", it)).await;
    let hop_by_hop = || created().header("connection", "x-hop").header("x-hop", "secret");
    each_delivery(|it| it, hop_by_hop, |it| assert_stripped("x-hop", it)).await;
}

#[tokio::test(start_paused = true)]
async fn a_first_response_has_no_replay_marker_however_it_is_delivered() {
    let check = |it: Exchange| assert_eq!(has(&it.first, "idempotent-replayed"), [false; 2]);
    each_delivery(|it| it, || created().header("idempotent-replayed", "true"), check).await;
}

#[tokio::test(start_paused = true)]
async fn status_only_stores_no_content_however_a_response_is_delivered() {
    each_delivery(|it| it, || created().extension(StatusOnly), assert_only_the_status_is_stored).await;
}

#[tokio::test(start_paused = true)]
async fn the_response_limit_holds_to_the_byte_however_a_response_is_delivered() {
    const LENGTH: usize = PIECE.len() * PIECES;
    let is_replayed = |it: Exchange| assert!(it.retry.is_replay() && it.retry.body == it.first.body);
    each_delivery(|layer| layer.response_limit(LENGTH), created, is_replayed).await;
    each_delivery(|layer| layer.response_limit(LENGTH - 1), created, assert_only_the_status_is_stored).await;
    each_delivery(|layer| layer.response_limit(1), created, assert_only_the_status_is_stored).await;
}

#[tokio::test(start_paused = true)]
async fn a_retryable_response_is_not_stored_however_it_is_delivered() {
    for head in [
        || created().status(429),
        || created().status(503),
        || created().extension(Outcome::NothingDone),
        || created().extension(Outcome::Interrupted),
    ] {
        each_delivery(|it| it, head, |it| assert_eq!((it.runs, &*it.stored), (2, ""))).await;
    }
}
