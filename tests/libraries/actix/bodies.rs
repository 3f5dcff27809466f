//! Limits, streams and broken bodies.

use actix_web::{
    App, HttpResponseBuilder,
    body::{BodyStream, BoxBody, SizedStream},
    dev::{ServiceRequest, ServiceResponse},
    error::InternalError,
    http::{
        Method, StatusCode,
        header::{CONTENT_LENGTH, HeaderValue, SET_COOKIE},
    },
    middleware::{Compress, Next, from_fn},
    test::TestRequest,
};
use tower_idempotency::StatusOnly;

use crate::support::*;

const CHUNKED: &str = "transfer-encoding: chunked\r\n";

#[actix_web::test]
async fn an_unguarded_request_is_neither_buffered_nor_limited() {
    let server = guarded(&layer().request_limit(1), async |body: web::Payload| HttpResponse::Ok().streaming(body));
    let mut client = server.begin("/", CHUNKED, "5\r\nfirst\r\n").await;
    client.read_until("first").await;
    client.send("6\r\nsecond\r\n0\r\n\r\n").await;
    assert!(client.response().await.body.contains("second"));
}

#[actix_web::test]
async fn a_large_or_broken_upload_runs_nothing_and_leaves_the_key_free() {
    let layer = layer().request_limit(4);
    let server = serve_with(true, move |app| {
        app.service(web::resource("/").to(gated).wrap(layer.clone()));
    });
    server.gate.open();
    assert_eq!(server.post("/", KEY, &"x".repeat(2 << 20)).await.status, 413);
    let chunked = server.begin("/", &format!("{KEY}{CHUNKED}"), "5\r\n12345\r\n0\r\n\r\n").await;
    assert_eq!(chunked.response().await.status, 413);
    server.begin("/", &format!("{KEY}content-length: 4\r\n"), "12").await.disconnect().await;
    server.begin("/", &format!("{KEY}{CHUNKED}"), "2\r\n12\r\n").await.disconnect().await;
    assert_eq!(server.post("/", KEY, "1234").await.body, "run 1");
}

/// Before actix-http 3.18.9, such a line counted as the last chunk.
#[actix_web::test]
async fn an_empty_line_in_place_of_a_chunk_size_runs_nothing_and_leaves_the_key_free() {
    let server = guarded(&layer(), async |body: String| body);
    let broken = server.begin("/", &format!("{KEY}{CHUNKED}"), "2\r\n12\r\n\r\n\r\n").await;
    assert_eq!(broken.response().await.status, 400);
    assert_eq!(server.post("/", KEY, "1234").await.body, "1234");
}

#[actix_web::test]
async fn a_response_over_the_limit_arrives_whole_and_does_not_run_again() {
    let server = guarded(&layer().response_limit(16), async || {
        let pieces = stream::repeat(Bytes::from("x".repeat(1000))).take(300).map(io::Result::Ok);
        HttpResponse::Ok().body(SizedStream::new(300_000, pieces))
    });
    assert_eq!(server.pay().await.body.len(), 300_000);
    assert_eq!(server.pay().await.status, 409);
}

/// A stream that is not `Send`, and waits at the gate after its first event.
async fn events(gate: Data<Gate>) -> HttpResponse {
    let events = stream::iter(["first, ".to_owned()]).chain(stream::once(gated(gate)));
    HttpResponse::Ok()
        .content_type("text/event-stream")
        .streaming(events.map(|event| io::Result::Ok(Bytes::from(event))))
}

#[actix_web::test]
async fn a_stream_is_sent_at_once_and_stored_at_its_end_even_without_its_client() {
    for disconnects in [false, true] {
        let layer = layer();
        let server = guarded(&layer, events);
        let mut client = server.begin("/", KEY, "").await;
        client.read_until("first").await;
        assert_eq!(server.pay().await.status, 409);
        if disconnects {
            client.disconnect().await;
            server.gate.open();
            assert_eq!(layer.drain(PATIENCE).await, 0);
        } else {
            server.gate.open();
            assert!(client.response().await.body.ends_with("run 1\r\n0\r\n\r\n"));
        }
        assert_eq!(server.pay().await.replayed(), Some("first, run 1"));
    }
}

#[actix_web::test]
async fn an_endless_stream_is_dropped_after_its_grace_period() {
    let (alive, mut dropped) = tokio::sync::mpsc::unbounded_channel();
    let server = guarded(&layer().stream_grace_period(Duration::from_millis(1)), move || {
        let (held, watched) = tokio::sync::oneshot::channel::<()>();
        alive.send(watched).unwrap();
        let events = stream::iter(["first"]).chain(stream::pending()).map(move |event| {
            let _held = &held;
            io::Result::Ok(Bytes::from(event))
        });
        async { HttpResponse::Ok().content_type("text/event-stream").streaming(events) }
    });
    let mut client = server.begin("/", KEY, "").await;
    client.read_until("first").await;
    client.disconnect().await;
    assert!(tokio::time::timeout(PATIENCE, dropped.recv().await.unwrap()).await.is_ok());
    assert_eq!(server.pay().await.status, 409);
}

/// Returns a body that fails, panics or is short, for the numbers 1 to 3.
fn broken_body(number: u32) -> HttpResponse {
    let start = stream::iter([Ok(Bytes::from("half"))]);
    match number {
        1 => HttpResponse::Ok().streaming(start.chain(stream::iter([Err(io::Error::other("broken"))]))),
        2 => HttpResponse::Ok().streaming(start.chain(stream::poll_fn(|_| panic!("broken")))),
        3 => HttpResponse::Ok().body(SizedStream::new(8, start)),
        number => HttpResponse::Ok().body(format!("attempt {number}")),
    }
}

#[actix_web::test]
async fn a_body_that_fails_panics_or_is_short_blocks_the_retry() {
    for number in 1..=3 {
        let server = guarded(&layer(), move || async move { broken_body(number) });
        server.pay().await;
        // A body is polled in a task of its own, whose panic looks like the end of its worker.
        server.pay().await.assert_in_doubt();
    }
}

#[actix_web::test]
async fn a_body_that_fails_panics_or_is_short_interrupts_the_run() {
    let layer = layer().on_abandoned(OnAbandoned::Rerun);
    let server = guarded(&layer, async |attempt: Attempt| broken_body(attempt.number()));
    for _ in 1..=3 {
        let broken = server.pay().await;
        assert!(broken.values("content-length").is_empty() && !broken.body.ends_with("0\r\n\r\n"), "{broken:?}");
    }
    assert_eq!(server.pay().await.body, "attempt 4");
}

/// Starts a response with the headers of a gateway, whose body had this length.
fn relayed(status: StatusCode, length: u64) -> HttpResponseBuilder {
    HttpResponse::build(status).insert_header((CONTENT_LENGTH, length)).take()
}

fn ten_bytes() -> impl futures_util::Stream<Item = io::Result<Bytes>> {
    stream::iter(["01234", "56789"]).map(|piece| Ok(Bytes::from(piece)))
}

#[actix_web::test]
async fn a_body_of_known_size_is_whole_and_replayed_whatever_content_length_says() {
    for (length, is_stream) in [(40, false), (40, true), (4, false), (4, true), (0, true)] {
        let server = guarded(&layer(), move || async move {
            let mut response = relayed(StatusCode::CREATED, length);
            if is_stream { response.body(SizedStream::new(10, ten_bytes())) } else { response.body("0123456789") }
        });
        let first = server.pay().await;
        assert_eq!((first.values("content-length"), &*first.body), (vec!["10"], "0123456789"), "{length}");
        assert_eq!(server.pay().await.replayed(), Some("0123456789"), "{length}");
    }
    let emptied = guarded(&layer(), async || relayed(StatusCode::CREATED, 40).finish());
    assert_eq!(emptied.pay().await.values("content-length"), ["0"]);
    assert_eq!(emptied.pay().await.replayed(), Some(""));
}

#[actix_web::test]
async fn a_response_to_head_keeps_the_content_length_of_its_handler() {
    let layer = layer().methods([http::Method::HEAD]);
    let handler = web::to(async || relayed(StatusCode::OK, 40).finish());
    let app = actix_web::test::init_service(App::new().route("/", handler).wrap(layer)).await;
    for _ in 0..2 {
        let head = TestRequest::default().method(Method::HEAD).insert_header(("idempotency-key", "k"));
        assert_eq!(head.send_request(&app).await.headers().get(CONTENT_LENGTH).unwrap(), "40");
    }
}

#[actix_web::test]
async fn an_error_of_inner_middleware_is_replayed_despite_a_stale_content_length() {
    let decline = async |_: ServiceRequest, _: Next<BoxBody>| {
        let response = relayed(StatusCode::PAYMENT_REQUIRED, 40).body("declined");
        Err::<ServiceResponse, Error>(InternalError::from_response("declined", response).into())
    };
    let layer = recommended(MemoryStore::new());
    let server = serve(move |app| {
        app.service(web::resource("/").to(gated).wrap(from_fn(decline)).wrap(layer.clone()));
    });
    let headers = format!("{KEY}{ANNA}");
    assert_eq!(server.post("/", &headers, "").await.body, "declined");
    assert_eq!(server.post("/", &headers, "").await.replayed(), Some("declined"));
}

/// docs/actix.md advises this order, because `Compress` hides the body's size and leaves the header as it is.
#[actix_web::test]
async fn a_body_with_a_stale_content_length_runs_once_if_compress_is_outside_the_layer() {
    let layer = layer();
    let server = serve(move |app| {
        let export = async |gate: Data<Gate>| {
            gate.count();
            relayed(StatusCode::CREATED, 9000).body("x".repeat(5000))
        };
        app.service(web::resource("/").to(export).wrap(layer.clone()).wrap(Compress::default()));
    });
    let first = server.post("/", &format!("{KEY}accept-encoding: gzip\r\n"), "").await;
    assert!(first.values("content-encoding") == ["gzip"] && first.body.ends_with("0\r\n\r\n"), "{first:?}");
    assert_eq!(server.pay().await.replayed(), Some(&*"x".repeat(5000)));
    assert_eq!(server.gate.count(), 2);
}

#[actix_web::test]
async fn a_stream_that_ends_before_its_content_length_looks_broken_and_is_not_stored() {
    for is_sized in [true, false] {
        let server = guarded(&layer(), move || async move {
            let mut response = relayed(StatusCode::CREATED, 40);
            // These look as if `Compress` had made the body shorter.
            response.insert_header(("content-encoding", "gzip")).insert_header(("vary", "accept-encoding"));
            if is_sized { response.streaming(ten_bytes()) } else { response.body(BodyStream::new(ten_bytes())) }
        });
        let broken = server.pay().await;
        let lacks_bytes = broken.values("content-length") == ["40"];
        let lacks_last_chunk = broken.values("transfer-encoding") == ["chunked"] && !broken.body.ends_with("0\r\n\r\n");
        assert!(broken.status == 0 || lacks_bytes || lacks_last_chunk, "{broken:?}");
        server.pay().await.assert_in_doubt();
    }
}

#[actix_web::test]
async fn a_stream_on_actix_web_obeys_never_replay_status_only_and_the_response_limit() {
    for (is_marked, limit, replayed) in [(false, 12, Some("first, run 1")), (false, 11, None), (true, 12, None)] {
        let server = guarded(&layer().response_limit(limit), move |gate| async move {
            let mut response = events(gate).await;
            response.headers_mut().insert(SET_COOKIE, HeaderValue::from_static("s=1"));
            if is_marked {
                response.extensions_mut().insert(StatusOnly);
            }
            response
        });
        server.gate.open();
        assert_eq!(server.pay().await.values("set-cookie"), ["s=1"]);
        let retry = server.pay().await;
        assert_eq!((retry.replayed().filter(|_| retry.status == 200), retry.values("set-cookie")), (replayed, vec![]));
        assert_eq!(retry.body.contains("not-replayable"), replayed.is_none());
    }
}
