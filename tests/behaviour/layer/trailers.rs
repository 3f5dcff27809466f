//! Trailers, and the headers that a replay omits.

use http_body_util::StreamBody;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use support::{
    prelude::*,
    wire::{Wire, post},
};
use tokio::net::TcpStream;

/// Two pieces of data, then a checksum as a trailer that could not be known before.
fn with_trailer(_: Seen) -> Response<Reply> {
    let head = Response::builder().header("trailer", "x-sum");
    let frames = [Frame::data("one ".into()), Frame::data("two".into()), Frame::trailers(field("x-sum", "7"))];
    framed(head, stream::iter(frames))
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_stay_trailers() {
    let server = guarded(fresh_store(), |layer| layer, with_trailer).await;
    let request = "POST /pay HTTP/1.1\r\nhost: a\r\nte: trailers\r\nidempotency-key: k\r\ncontent-length: 0\r\n\r\n";
    let (first, retry) = Wire::connect(&server).await.twice(request).await;
    assert_eq!(first.trailers, [b"x-sum: 7"], "{first:?}");
    assert_eq!((&first.body, first.repeatable), (&b"one two".to_vec(), retry.repeatable));

    let http = Http::new(Version::Http2);
    let (first, retry) = twice(|| http.post(&server, "/pay", "http-2", "")).await;
    assert_eq!(first.trailers, Some(field("x-sum", "7")));
    assert_eq!((first.body, first.trailers), (retry.body, retry.trailers));
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_are_kept_if_the_work_goes_on_after_them_for_longer_than_the_response_time() {
    let charges = Charges::held();
    let held = charges.clone();
    let handler = move |_| {
        let held = held.clone();
        let sent = stream::iter([Frame::data("one".into()), Frame::trailers(field("x-sum", "7"))]);
        let work = stream::once(async move {
            held.step().await;
            Frame::data(Bytes::new())
        });
        framed(Response::builder(), sent.chain(work))
    };
    let server = guarded(fresh_store(), |layer| layer.lease(Duration::from_millis(100)), handler).await;
    let http = Http::new(Version::Http2);
    // Its head comes when the time is up.
    let first = http.open(keyed(&server, "/", "k").body(Full::default()).unwrap()).await;
    charges.let_go(1);
    let first = first.into_body().collect().await.unwrap();
    assert_eq!(first.trailers(), Some(&field("x-sum", "7")));
    let retry = http.post(&server, "/", "k", "").await;
    assert_eq!((retry.is_replay(), retry.text(), retry.trailers.as_ref()), (true, "one", first.trailers()));
}

#[tokio::test(flavor = "multi_thread")]
async fn our_marker_among_the_trailers_reaches_nobody() {
    let handler = |seen: Seen| {
        let mut trailers = field("x-sum", "7");
        trailers.extend(field("idempotent-replayed", "true"));
        let status = if seen.head.uri.path() == "/released" { 503 } else { 200 };
        let body = vec![7; if seen.head.uri.path() == "/streamed" { 1001 } else { 10 }];
        framed(Response::builder().status(status), stream::iter([Frame::data(body.into()), Frame::trailers(trailers)]))
    };
    let server = guarded(fresh_store(), |layer| layer.response_limit(1000), handler).await;
    let http = Http::new(Version::Http2);
    for path in ["/stored", "/released", "/streamed", "/stored"] {
        let answer = http.post(&server, path, &path[1..], "").await;
        assert_eq!(answer.trailers, Some(field("x-sum", "7")), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_ask_for_trailers_gets_the_same_body() {
    let server = guarded(fresh_store(), |layer| layer, with_trailer).await;
    for version in [1, 1, 0, 0] {
        let mut wire = Wire::connect(&server).await;
        let head = format!("POST / HTTP/1.{version}\r\nidempotency-key: k{version}\r\n");
        wire.send(format!("{head}host: a\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")).await;
        assert_eq!(wire.answer().await.body, b"one two");
        assert!(wire.rest().await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_unary_response_is_replayed_with_its_status() {
    let handler = |seen: Seen| {
        let head = Response::builder().header("content-type", "application/grpc");
        // Length-prefixed, as gRPC frames a message; a refusal has no message at all.
        let data = (!seen.body.ends_with(b"!")).then(|| Frame::data(Bytes::from_static(b"\0\0\0\0\x02\x08\x07")));
        framed(head, stream::iter(data.into_iter().chain([Frame::trailers(field("grpc-status", "0"))])))
    };
    let (http, server) = (Http::new(Version::Http2), guarded(fresh_store(), |layer| layer, handler).await);
    for (key, body) in [("a", "\0\0\0\0\x01a"), ("b", "\0\0\0\0\x01!")] {
        let send = async || {
            let request = keyed(&server, "/pay.Pay/Charge", key).header("content-type", "application/grpc");
            http.send(request.header("te", "trailers").body(Full::from(body)).unwrap()).await.unwrap()
        };
        let (first, retry) = twice(send).await;
        assert_eq!(first.trailers, Some(field("grpc-status", "0")));
        assert_eq!((first.body, first.trailers), (retry.body, retry.trailers));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_of_a_request_reach_the_handler() {
    let handler = |seen: Seen| {
        let sum = seen.trailers.and_then(|trailers| trailers.get("x-sum").cloned());
        reply(Response::builder().header("x-seen", sum.unwrap()), seen.body)
    };
    let server = guarded(fresh_store(), |layer| layer, handler).await;

    let mut wire = Wire::connect(&server).await;
    wire.send("POST / HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\ntransfer-encoding: chunked\r\n\r\n").await;
    wire.send("2\r\nab\r\n1\r\nc\r\n0\r\nx-sum: 7\r\n\r\n").await;
    let answer = wire.answer().await;
    assert_eq!((answer.values("x-seen"), &answer.body[..]), (vec![&b"7"[..]], &b"abc"[..]));

    let frames = [Ok::<_, Infallible>(Frame::data(Bytes::from("abc"))), Ok(Frame::trailers(field("x-sum", "8")))];
    let body = StreamBody::new(stream::iter(frames));
    let stream = TokioIo::new(TcpStream::connect(server.addr).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let response = sender.send_request(keyed(&server, "/", "k2").body(body).unwrap()).await.unwrap();
    assert_eq!(response.headers()["x-seen"], "8");
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "abc");
}

/// Answers with the fields that belong to one connection, one moment or one client.
fn momentary(_: Seen) -> Response<Reply> {
    let head = Response::builder()
        .header("set-cookie", "a=1")
        .header("set-cookie", "b=2")
        .header("date", "Thu, 01 Jan 1970 00:00:00 GMT")
        .header("connection", "x-tmp, keep-alive")
        .header("keep-alive", "timeout=5")
        .header("x-tmp", "1")
        .header("x-trace", "1")
        .header("x-kept", "1");
    let mut trailers = field("x-sum", "7");
    trailers.extend(field("x-trace", "1"));
    framed(head, stream::iter([Frame::data("a body".into()), Frame::trailers(trailers)]))
}

#[tokio::test(flavor = "multi_thread")]
async fn what_belongs_to_one_connection_or_one_moment_is_not_repeated() {
    let never = [http::header::SET_COOKIE, HeaderName::from_static("x-trace")];
    let server = guarded(fresh_store(), |layer| layer.never_replay(never), momentary).await;

    // No domain, because the retry over HTTP/2 has none.
    let request = "POST /pay HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\ncontent-length: 0\r\n\r\n";
    let (first, retry) = Wire::connect(&server).await.twice(request).await;

    for name in ["set-cookie", "connection", "keep-alive", "x-tmp", "x-trace"] {
        assert!(!first.values(name).is_empty(), "{name} is on the first answer: {first:?}");
        assert!(retry.values(name).is_empty(), "{name} is not on the replay: {retry:?}");
    }
    assert_eq!(first.values("date"), [b"Thu, 01 Jan 1970 00:00:00 GMT"]);
    assert_eq!(retry.values("date").len(), 1, "the server's own");
    assert_ne!(first.values("date"), retry.values("date"));
    assert_eq!((retry.values("x-kept"), first.body), (vec![&b"1"[..]], retry.body.clone()));

    let retry = Http::new(Version::Http2).post(&server, "/pay", "k", "").await;
    assert_eq!(retry.trailers, Some(field("x-sum", "7")), "a trailer can be left out too");

    let server = guarded(fresh_store(), |layer| layer.never_replay([]), momentary).await;
    let (_, retry) = Wire::connect(&server).await.twice(post("k", "")).await;
    assert_eq!(retry.values("set-cookie"), [b"a=1", b"b=2"], "where that is asked for");
}
