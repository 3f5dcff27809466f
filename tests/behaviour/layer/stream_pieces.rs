//! When the pieces of a stream reach its client: after a commit, around the record, and while the client stalls.

use std::io;

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::response;
use support::{log::Log, prelude::*};
use tower::util::BoxCloneService;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(60 * 60);

type Handler = BoxCloneService<Request<tower_idempotency::Body<String>>, Response<Body>, Infallible>;

/// Responds once, after a write in the run's transaction if there is one.
fn handler(response: Response<Body>) -> Handler {
    let response = Arc::new(std::sync::Mutex::new(Some(response)));
    BoxCloneService::new(service_fn(move |request: Request<_>| {
        Pen::of(request.extensions()).iter().for_each(|pen| pen.write("charge"));
        std::future::ready(Ok(response.lock().unwrap().take().unwrap()))
    }))
}

/// Sends the request that [`retried`] repeats, and returns the unread body of its response.
fn open(layer: &IdempotencyLayer<impl Store>, head: response::Builder, body: Body) -> BoxFuture<'static, Body> {
    let request = Request::post("/pay").header("idempotency-key", "k").body("{}".to_owned()).unwrap();
    let response = layer.layer(handler(head.body(body).unwrap())).oneshot(request);
    Box::pin(async { Body::new(response.await.unwrap().into_body()) })
}

async fn retried(layer: &IdempotencyLayer<impl Store>) -> Answer {
    charge(layer, "k", &Charges::free()).await
}

fn events() -> response::Builder {
    Response::builder().status(201).header("content-type", "text/event-stream")
}

/// Returns a body of unknown length. The piece "pause" stands for a second of work, and "error" for a failure.
fn pieces(pieces: &'static [&'static str]) -> Body {
    Body::from_stream(stream::iter(pieces).filter_map(async |piece| match *piece {
        "pause" => sleep(SECOND).map(|()| None).await,
        "error" => Some(Err(io::Error::other("broken"))),
        data => Some(Ok(data)),
    }))
}

/// Returns the data of a body, and whether the body is complete.
async fn read(mut body: Body) -> (String, bool) {
    let mut text = String::new();
    while let Some(frame) = timeout(HOUR, body.frame()).await.expect("a frame in time") {
        let Ok(frame) = frame else { return (text, false) };
        text += str::from_utf8(frame.data_ref().unwrap()).unwrap();
    }
    (text, true)
}

#[tokio::test(start_paused = true)]
async fn the_last_byte_of_a_known_length_waits_for_the_record() {
    let ends_with_work = Body::from("12").with_trailers(async { sleep(SECOND).map(|()| None).await });
    for (head, body) in [
        (events().header("content-length", 2), pieces(&["12", "pause"])),
        (events().header("content-length", 2), pieces(&["12", "", "pause"])),
        (events(), Body::new(ends_with_work)),
    ] {
        let layer = IdempotencyLayer::new(MemoryStore::new());
        let mut first = open(&layer, head, body).await;
        assert_eq!(first.frame().await.unwrap().unwrap().into_data().unwrap(), "12");
        let retry = retried(&layer).await;
        assert_eq!((retry.is_replay(), retry.text()), (true, "12"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_head_of_an_empty_body_waits_for_the_record() {
    for head in [events(), Response::builder()] {
        let layer = IdempotencyLayer::new(MemoryStore::new());
        let ends_with_work = Body::empty().with_trailers(async { sleep(60 * SECOND).map(|()| None).await });
        let _unread = open(&layer, head, Body::new(ends_with_work)).await;
        assert!(retried(&layer).await.is_replay());
    }
}

#[tokio::test(start_paused = true)]
async fn the_grace_period_does_not_limit_a_stream_whose_client_is_connected() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).stream_grace_period(SECOND / 2);
    assert_eq!(read(open(&layer, events(), pieces(&["1", "pause", "2"])).await).await, ("12".to_owned(), true));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_longer_than_its_stated_length_loses_no_piece() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let first = open(&layer, events().header("content-length", 2), pieces(&["12", "34", "56"])).await;
    assert_eq!(read(first).await, ("123456".to_owned(), true));
    assert_eq!(retried(&layer).await.text(), "123456");
}

#[tokio::test(start_paused = true)]
async fn a_buffered_body_that_breaks_keeps_its_data_unless_a_client_could_act_on_it() {
    for (head, body, sent) in [
        (Response::builder(), &["12", "error"][..], "12"),
        (Response::builder().header("content-length", 3), &["12", "error"], "12"),
        (Response::builder().header("content-length", 3), &["12"], "12"),
        // With its data, this body would look complete.
        (Response::builder().header("content-length", 2), &["12", "error"], ""),
        // Each event would report a write that is rolled back.
        (events(), &["12", "error"], ""),
        (events().header("content-length", 3), &["12"], ""),
    ] {
        let case = format!("{head:?} {body:?}");
        let ledger = Ledger::new();
        let first = open(&IdempotencyLayer::transactional(ledger.clone()), head, pieces(body)).await;
        assert_eq!(read(first).await, (sent.to_owned(), false), "{case}");
        assert_eq!(ledger.events(), ["rolled back", "abandoned"], "{case}");
    }
}

#[tokio::test]
async fn a_client_gets_the_head_and_the_data_before_the_error_of_a_broken_body() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let server = serve(layer.layer(post(async || (StatusCode::CREATED, pieces(&["12", "error"]))))).await;
    let mut first = Http::new(Version::Http1).open(keyed(&server, "/", "k").body(Full::default()).unwrap()).await;
    assert_eq!(first.status(), 201);
    assert_eq!(first.frame().await.unwrap().unwrap().into_data().unwrap(), "12");
    assert!(first.frame().await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_stream_that_outlasts_its_commit_does_not_touch_the_record() {
    for (body, sent, is_complete) in [(&["1", "pause", "2"], "12", true), (&["1", "pause", "error"], "1", false)] {
        let ledger = Ledger::new();
        let layer = IdempotencyLayer::transactional(ledger.clone()).recommended().scope(|_| Some("anna".into()));
        let (log, _guard) = Log::start();
        let first = open(&layer, events(), pieces(body)).await;
        assert_eq!(ledger.entries(), ["charge"]);
        assert_eq!(log.events("only_status_stored", &["WARN"]).len(), 1);

        assert_eq!(read(first).await, (sent.to_owned(), is_complete));
        assert_eq!(ledger.events(), ["committed"]);
        assert_done_but_not_replayable(&retried(&layer).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_switch_of_protocols_is_never_replayed() {
    for layer in [IdempotencyLayer::new(Ledger::new()), IdempotencyLayer::transactional(Ledger::new())] {
        let first = open(&layer, Response::builder().status(101), Body::empty()).await;
        assert_eq!(read(first).await, (String::new(), true));
        assert_eq!(retried(&layer).await.problem(), "not-replayable");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_runs_ahead_of_a_stalled_client_only_up_to_the_response_limit() {
    const LIMIT: usize = 100;
    for length in [LIMIT, 10 * LIMIT] {
        let layer = IdempotencyLayer::new(MemoryStore::new()).response_limit(LIMIT);
        let produced = Runs::default();
        let counter = produced.clone();
        let bytes = stream::repeat(Ok::<_, Infallible>("x")).take(length).inspect(move |_| _ = counter.count());
        let first = open(&layer, events(), Body::from_stream(bytes)).await;

        // The layer waits for the client for one lease in total, not for each piece.
        sleep(29 * SECOND).await;
        assert_eq!(produced.total(), 2);
        sleep(2 * SECOND).await;
        assert_eq!(retried(&layer).await.is_replay(), length == LIMIT);
        sleep(HOUR).await;
        assert!(produced.total() <= LIMIT + 2, "{} bytes wait in memory", produced.total());
        assert_eq!(read(first).await, ("x".repeat(length), true));
    }
}
