//! First responses are framed like replays: according to the actual body, not the handler's headers.

use http::response;
use support::{
    prelude::*,
    wire::{Wire, WireAnswer},
};
use tower_idempotency::KeyStatus;

/// Headers that a handler may have copied from an upstream, around a body of six bytes.
const COPIED: [&[(&str, &str)]; 8] = [
    &[("content-length", "2")],
    &[("transfer-encoding", "chunked")],
    &[("transfer-encoding", "chunked"), ("content-length", "20")],
    &[("content-length", "6"), ("content-length", "6")],
    &[("content-length", "6"), ("content-length", "2")],
    &[("content-length", "2"), ("content-length", "6")],
    &[("content-length", "20"), ("content-length", "2")],
    &[("idempotent-replayed", "true")],
];

/// The names of the lines whose order is looked at.
const ORDERED: [&[u8]; 4] = [b"x-1", b"x-2", b"x-3", b"x-4"];

/// Six bytes in two pieces, whose number is not known before.
fn six_bytes(head: response::Builder) -> Response<Reply> {
    framed(head, stream::iter(["abc", "def"].map(|piece| Frame::data(Bytes::from(piece)))))
}

/// Answers with the copied headers that the path tells by their number.
fn copying(seen: Seen) -> Response<Reply> {
    let number: usize = seen.head.uri.path()[1..].parse().unwrap();
    let head = Response::builder().header("x-1", "1");
    let head = COPIED[number].iter().fold(head, |head, (name, value)| head.header(*name, *value));
    six_bytes(head.header("x-2", "2").header("x-3", "3").header("x-4", "4"))
}

/// Answers with the status in the path, and with a body where none belongs.
fn with_a_body(seen: Seen) -> Response<Reply> {
    let head = Response::builder().status(&seen.head.uri.path()[1..]);
    six_bytes(head.header("x-1", "1").header("content-length", "0").header("x-2", "2").header("x-3", "3"))
}

fn request(method: &str, path: &str, key: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: a.example\r\nidempotency-key: {key}\r\ncontent-length: 0\r\n\r\n")
}

/// The names of the ordered lines, in the order in which they came.
fn order(answer: &WireAnswer) -> Vec<&[u8]> {
    let names = answer.lines.iter().map(|line| line.split(|byte| *byte == b':').next().unwrap());
    names.filter(|name| ORDERED.contains(name)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_that_contradict_the_body_break_no_connection_and_the_other_lines_keep_their_order() {
    let server = guarded(fresh_store(), |layer| layer, copying).await;
    for (number, copied) in COPIED.iter().enumerate() {
        let (path, mut wire) = (format!("/{number}"), Wire::connect(&server).await);
        let (first, retry) = wire.twice(request("POST", &path, &format!("k{number}"))).await;
        wire.send(request("POST", &path, "\"")).await;
        assert_eq!(wire.answer().await.problem(), "key-malformed", "{copied:?}");
        for answer in [first, retry] {
            assert_eq!((answer.status, &answer.body[..]), (200, &b"abcdef"[..]), "{copied:?}");
            assert_eq!(order(&answer), ORDERED, "{copied:?}");
        }
    }
    // Nor a stream of HTTP/2.
    let http = Http::new(Version::Http2);
    let (first, retry) = twice(|| http.post(&server, "/0", "http-2", "")).await;
    assert_eq!((&first.body[..], &retry.body[..]), (&b"abcdef"[..], &b"abcdef"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_without_a_body_has_neither_one_nor_a_length() {
    let (http, server) = (Http::new(Version::Http2), guarded(fresh_store(), |layer| layer, with_a_body).await);
    for path in ["/204", "/304"] {
        // Bytes of a body would be taken for the start of the next answer.
        let (first, retry) = Wire::connect(&server).await.twice(request("POST", path, &path[1..])).await;
        assert_eq!((first.status.to_string(), order(&first)), (path[1..].to_owned(), ORDERED[..3].to_vec()));
        assert_eq!(first.repeatable, retry.repeatable);

        let key = format!("http-2-{}", &path[1..]);
        let (first, retry) = twice(|| http.post(&server, path, &key, "")).await;
        for answer in [first, retry] {
            assert_eq!((answer.status.as_str(), &answer.body[..]), (&path[1..], &b""[..]));
            // HTTP/1.1 servers take the length off by themselves.
            assert!(path != "/204" || !answer.headers.contains_key("content-length"), "{answer:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_to_head_has_no_body_and_the_length_of_what_get_would_give() {
    let handler = |seen: Seen| {
        let head = Response::builder();
        match seen.head.uri.path() {
            "/known" => reply(head, "abcdef"),
            "/stated" => reply(head.header("content-length", "6"), "abcdef"),
            "/stated-alone" => reply(head.header("content-length", "6"), ""),
            _ => six_bytes(head),
        }
    };
    let server = guarded(fresh_store(), |layer| layer.methods([Method::HEAD]), handler).await;
    for path in ["/known", "/stated", "/stated-alone", "/streamed"] {
        for http in Http::each() {
            let key = format!("{}-{:?}", &path[1..], http.version);
            let send = async || {
                let request = keyed(&server, path, &key).method(Method::HEAD).body(Full::default()).unwrap();
                http.send(request).await.unwrap_or_else(|error| panic!("{path}: {error:?}"))
            };
            let (first, retry) = twice(send).await;
            for answer in [first, retry] {
                assert_eq!((answer.status.as_u16(), &answer.body[..]), (200, &b""[..]), "{path}");
                let length = answer.headers.get("content-length");
                assert!(length.is_none_or(|length| length == "6"), "{path}: {length:?}");
            }
        }

        let mut wire = Wire::connect(&server).await;
        let mut answers = Vec::new();
        for _ in 0..2 {
            wire.send(request("HEAD", path, &path[1..])).await;
            answers.push(wire.answer_to_head().await);
        }
        assert!(path == "/streamed" || answers[1].values("content-length") == [b"6"], "{path}");
        assert_eq!((&answers[0].repeatable, answers[1].is_replay()), (&answers[1].repeatable, true), "{path}");
        wire.send("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
        assert!(wire.rest().await.starts_with(b"HTTP/1.1 200 OK"), "the connection is usable");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_found_for_an_abandoned_key_is_framed_by_its_body() {
    let found = OnAbandoned::ask(async |_| {
        Verdict::Respond(Response::builder().header("content-length", "20").body("abcdef".into()).unwrap())
    });
    let layer = IdempotencyLayer::new(fresh_store()).scope(|_| Some("shop".into())).on_abandoned(found);
    interrupt(&layer, "k").await;
    let server = serve(pay(&Charges::free(), &layer)).await;
    // With the body of the request that was interrupted.
    let (first, retry) = Wire::connect(&server).await.twice(support::wire::post("k", "{}")).await;
    assert_eq!((first.body, retry.body), (b"abcdef".to_vec(), b"abcdef".to_vec()));
}

/// The test has no socket, because a server would correct some of these headers.
#[tokio::test]
async fn a_length_is_kept_where_it_is_correct_or_cannot_be_checked() {
    for (method, status, stated, body, length, sent) in [
        (Method::POST, 200, Some("6"), "abcdef", Some("6"), "abcdef"),
        (Method::POST, 200, Some("2"), "abcdef", None, "abcdef"),
        (Method::POST, 204, Some("20"), "abcdef", None, ""),
        (Method::POST, 205, None, "abcdef", None, ""),
        (Method::POST, 304, Some("20"), "abcdef", Some("20"), ""),
        (Method::HEAD, 200, Some("20"), "abcdef", Some("20"), ""),
        (Method::HEAD, 200, None, "abcdef", Some("6"), ""),
        // The length of what GET would return is unknown.
        (Method::HEAD, 200, None, "", None, ""),
    ] {
        let layer = IdempotencyLayer::new(MemoryStore::new()).methods([method.clone()]);
        let service = layer.layer(service_fn(move |_| {
            let head = Response::builder().status(status);
            let head = stated.into_iter().fold(head, |head, stated| head.header("content-length", stated));
            std::future::ready(Ok::<_, Infallible>(reply(head, body)))
        }));
        for is_replay in [false, true] {
            let request = Request::builder().method(&method).header("idempotency-key", "k").body(String::new());
            let (head, body) = service.clone().oneshot(request.unwrap()).await.unwrap().into_parts();
            let case = format!("{method}, {stated:?}: {head:?}");
            assert_eq!(head.headers.contains_key("idempotent-replayed"), is_replay, "{case}");
            assert_eq!(head.headers.get("content-length").map(|length| length.to_str().unwrap()), length, "{case}");
            assert_eq!(body.collect().await.unwrap().to_bytes(), sent, "{case}");
        }
    }
}

#[tokio::test]
async fn a_complete_response_has_no_transfer_encoding() {
    let chunked = async |_| Ok(Response::builder().header("transfer-encoding", "chunked").body("6".into()).unwrap());
    let first = call(&IdempotencyLayer::new(MemoryStore::new()), "k", chunked).await.unwrap();
    assert_eq!((first.headers.get("transfer-encoding"), first.text()), (None, "6"));
}

#[tokio::test]
async fn a_settled_response_is_stored_without_the_headers_of_its_own_delivery() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    interrupt(&layer, "k").await;
    let copied = Response::builder().header("idempotent-replayed", "true").header("date", "today").header("x-1", "1");
    assert_eq!(layer.settle(&record("k"), &copied.body(Bytes::new()).unwrap()).await.unwrap(), Settled::Done);
    let KeyStatus::Completed(stored) = layer.status(&record("k")).await.unwrap() else { panic!("it is not stored") };
    assert_eq!(*stored.headers(), field("x-1", "1"));
}
