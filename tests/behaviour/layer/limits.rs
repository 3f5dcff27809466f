//! Rejected requests, whose key is missing or whose body is too large or truncated, and invalid configurations.

use std::{io, panic::catch_unwind};

use http_body_util::StreamBody;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use support::{prelude::*, wire::Wire};
use tokio::net::TcpStream;
use tower_idempotency::KeySource;

#[tokio::test(flavor = "multi_thread")]
async fn a_request_without_a_key_runs_each_time_or_is_refused_where_keys_are_required() {
    for http in Http::each() {
        let (optional, required) = (
            counting(fresh_store(), |layer| layer).await,
            counting(fresh_store(), IdempotencyLayer::require_key).await,
        );
        let send = async |method, server: &Server| {
            let request = Request::builder().method(method).uri(server.uri("/"));
            http.send(request.body(Full::default()).unwrap()).await.unwrap()
        };
        for run in 1..=2 {
            assert_eq!(send(Method::POST, &optional).await.status, 201);
            assert_eq!(optional.runs_and_records().await, (run, 0));
        }

        assert_eq!(send(Method::POST, &required).await.problem(), "key-missing");
        assert_eq!(required.runs_and_records().await, (0, 0));
        assert_eq!(send(Method::GET, &required).await.status, 201, "a method that is not guarded needs no key");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_of_head_has_no_body() {
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer.methods([Method::HEAD])).await;
        let request = keyed(&server, "/", "\"").method(Method::HEAD).body(Full::default()).unwrap();
        let answer = http.send(request).await.unwrap();
        assert_eq!((answer.status.as_u16(), &answer.body[..]), (400, &b""[..]));
        assert_eq!(answer.headers["content-type"], "application/problem+json");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_is_read_from_the_headers_that_can_carry_it_and_from_no_other() {
    let http = Http::new(Version::Http1);
    let configured = |layer: IdempotencyLayer<_>| layer.key_headers([HeaderName::from_static("paypal-request-id")]);
    let (standard, configured) =
        (counting(fresh_store(), |layer| layer).await, counting(fresh_store(), configured).await);
    for (server, name, is_replay) in [
        (&standard, "Idempotency-Key", false),
        (&standard, "X-Idempotency-Key", true),
        (&standard, "PayPal-Request-Id", false),
        (&configured, "PayPal-Request-Id", false),
        (&configured, "PayPal-Request-Id", true),
        (&configured, "Idempotency-Key", false),
    ] {
        let request = Request::post(server.uri("/")).header(name, "k").body(Full::default()).unwrap();
        assert_eq!(http.send(request).await.unwrap().is_replay(), is_replay, "{name}");
    }
    assert_eq!((standard.store.len().await, configured.store.len().await), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_up_to_the_limit_is_taken_and_one_byte_more_is_refused() {
    let server = counting(fresh_store(), |layer| layer.request_limit(1000)).await;
    for (len, status) in [(1000, 201), (1001, 413)] {
        for http in Http::each() {
            let request = keyed(&server, "/", &format!("k{len}{:?}", http.version));
            let answer = http.send(request.body(Full::from(vec![b'a'; len])).unwrap()).await.unwrap();
            assert_eq!(answer.status, status);
            assert!(status == 201 || answer.problem() == "body-too-large");
        }
        let mut wire = Wire::connect(&server).await;
        wire.send("POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n").await;
        wire.send(format!("idempotency-key: chunked-{len}\r\n\r\n")).await;
        let rest = len - 500;
        wire.send(format!("1f4\r\n{}\r\n{rest:x}\r\n{}\r\n0\r\n\r\n", "a".repeat(500), "a".repeat(rest))).await;
        assert_eq!(wire.answer().await.status, status);
    }
    assert_eq!(server.runs_and_records().await, (3, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_breaks_off_runs_nothing_and_leaves_the_key_free() {
    let server = counting(fresh_store(), |layer| layer).await;
    let head = "POST /pay HTTP/1.1\r\nhost: a.example\r\nidempotency-key: k\r\n";
    for broken in [
        "content-length: 10\r\n\r\nhalf",
        "transfer-encoding: chunked\r\n\r\n5\r\nwh",
        "transfer-encoding: chunked\r\n\r\n5\r\nwhole\r\n",
        "transfer-encoding: chunked\r\n\r\nnot a size\r\n",
    ] {
        let mut wire = Wire::connect(&server).await;
        wire.send(format!("{head}{broken}")).await;
        wire.half_close().await;
        let rest = wire.rest().await;
        assert!(rest.is_empty() || rest.starts_with(b"HTTP/1.1 400 "), "{:?}", String::from_utf8_lossy(&rest));
        assert_eq!(server.runs_and_records().await, (0, 0), "{broken:?}");
    }

    let half = || Ok(Frame::data(Bytes::from_static(b"half")));
    let reset = StreamBody::new(stream::iter([half(), Err(io::ErrorKind::BrokenPipe.into())]));
    let reset = send_over_http_2(keyed(&server, "/pay", "k").body(reset).unwrap()).await;
    let short = StreamBody::new(stream::iter([half()]));
    let short = keyed(&server, "/pay", "k").header("content-length", "5").body(short).unwrap();
    for answer in [reset, send_over_http_2(short).await] {
        assert!(answer.is_err() || answer.unwrap().status() == 400);
    }
    assert_eq!(server.runs_and_records().await, (0, 0));
    assert_eq!(Wire::connect(&server).await.post("k", "whole").await.body, b"run 1 of whole");
}

/// Sends one request over HTTP/2 with a body of any shape.
async fn send_over_http_2<B>(request: Request<B>) -> hyper::Result<Response<Incoming>>
where
    B: http_body::Body<Data = Bytes, Error = io::Error> + Unpin + Send + 'static,
{
    let stream = TokioIo::new(TcpStream::connect(request.uri().authority().unwrap().as_str()).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    timeout(PATIENCE, sender.send_request(request)).await.expect("an answer in time")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endless_upload_is_cut_off_at_the_limit() {
    let (server, pieces) = (counting(fresh_store(), |layer| layer).await, Runs::default());
    let counted = pieces.clone();
    let endless = stream::repeat_with(move || {
        counted.count();
        Ok(Frame::data(Bytes::from_static(&[b'a'; 0x10000])))
    });
    let answer = send_over_http_2(keyed(&server, "/", "k").body(StreamBody::new(endless)).unwrap()).await.unwrap();
    assert_eq!(answer.status(), 413);
    assert!(pieces.total() < 1024, "{} pieces of 64 KiB were taken for a limit of 2 MiB", pieces.total());
    assert_eq!(server.runs_and_records().await, (0, 0));
}

/// Python's urllib is such a client.
#[tokio::test]
async fn a_client_that_sends_its_whole_body_before_it_reads_gets_its_refusal() {
    let server = counting(fresh_store(), |layer| layer).await;
    // More than the buffers of a socket hold.
    let body = "a".repeat(7 << 20);
    let known = format!("content-length: {}\r\n\r\n{body}", body.len());
    let chunked = format!("transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    for (key, rest, problem) in
        [("k", &known, "body-too-large"), ("k", &chunked, "body-too-large"), ("k k", &known, "key-malformed")]
    {
        let mut wire = Wire::connect(&server).await;
        wire.send(format!("POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\nidempotency-key: {key}\r\n{rest}")).await;
        assert_eq!(wire.answer().await.problem(), problem);
    }
    assert_eq!(server.runs_and_records().await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_refused_body_is_read_only_within_bounds() {
    let request = || Request::post("/").header("idempotency-key", "k k");
    // The request, the size of its endless pieces and the pause before each; how many are read, and for how long.
    for (request, size, pause, expected) in [
        (request(), 1 << 20, 0, (10, 0)),
        (request(), 1, 1500, (6, 10)),
        (request(), 1, 60_000, (0, 2)),
        (request().header("expect", "100-continue"), 1, 0, (0, 0)),
        (request().version(http::Version::HTTP_2), 1, 0, (0, 0)),
    ] {
        let (pieces, start) = (Runs::default(), Instant::now());
        let body = StreamBody::new(stream::repeat(pieces.clone()).then(move |pieces| async move {
            sleep(Duration::from_millis(pause)).await;
            pieces.count();
            Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; size])))
        }));
        let service = IdempotencyLayer::new(MemoryStore::new()).layer(Router::new());
        assert_eq!(service.oneshot(request.body(body).unwrap()).await.unwrap().status(), 400);
        assert_eq!((pieces.total(), start.elapsed().as_secs()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_body_that_never_makes_the_layer_wait_is_read_for_ten_seconds_or_8_mib_beyond_the_limit() {
    for (size, seconds, expected) in [(1, 1, 10), (1 << 20, 0, 9)] {
        let pieces = Runs::default();
        let counted = pieces.clone();
        let body = StreamBody::new(stream::iter(0..60).map(move |_| {
            // The clock moves at the first poll, so time passes while the body is always ready.
            tokio::time::advance(Duration::from_secs(seconds)).now_or_never();
            counted.count();
            Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; size])))
        }));
        let request = Request::post("/").header("idempotency-key", "k k").body(axum::body::Body::new(body)).unwrap();
        let app = Router::new().layer(IdempotencyLayer::new(MemoryStore::new()).request_limit(1 << 20));
        assert_eq!(app.oneshot(request).await.unwrap().status(), 400);
        assert_eq!(pieces.total(), expected);
    }
}

#[test]
fn nonsense_in_the_configuration_is_refused_when_it_is_built() {
    type Options = fn(IdempotencyLayer<MemoryStore>) -> IdempotencyLayer<MemoryStore>;
    const JUST: Duration = Duration::from_nanos(1);
    const LEASE: Duration = Duration::from_millis(100);
    const RETENTION: Duration = Duration::from_secs(1);
    let layer = || IdempotencyLayer::new(MemoryStore::new());
    let _ = layer().lease(LEASE).retention(RETENTION);
    let nonsense: [(Options, &str); 14] = [
        (|layer| layer.response_time(Duration::ZERO), "response time"),
        (|layer| layer.lease(LEASE - JUST), "100 ms"),
        (|layer| layer.retention(RETENTION - JUST), "1 s"),
        (|layer| layer.lease(Duration::MAX), "lease"),
        (|layer| layer.key_headers([http::header::CONTENT_TYPE]), "content-type"),
        (|layer| layer.key_source(KeySource::header(http::header::AUTHORIZATION)), "authorization"),
        (|layer| layer.webhook("bank", KeySource::header(http::header::CONTENT_TYPE), |_, _| true), "content-type"),
        (|layer| layer.key_headers([]), "header"),
        (|layer| layer.methods([]), "method"),
        (|layer| layer.max_runs(0), "run"),
        (|layer| layer.wait(Duration::ZERO), "wait"),
        (|layer| layer.wait(Duration::MAX), "wait"),
        (|layer| layer.response_limit(usize::MAX), "response limit"),
        (|layer| layer.store_timeout(Duration::ZERO), "store"),
    ];
    for (build, said) in nonsense {
        let panic = catch_unwind(|| build(layer())).expect_err("a panic");
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = text.or_else(|| panic.downcast_ref::<String>().cloned()).expect("a message");
        assert!(message.contains(said), "{message:?} names the {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_longest_durations_work() {
    let day = Duration::from_secs(24 * 60 * 60);
    let server = counting(fresh_store(), |layer| {
        let layer = layer.lease(day).wait(day).retention(Duration::MAX).store_timeout(Duration::MAX);
        layer.request_limit(usize::MAX)
    });
    let (http, server) = (Http::new(Version::Http1), server.await);
    twice(|| http.post(&server, "/", "k", "abc")).await;
}
