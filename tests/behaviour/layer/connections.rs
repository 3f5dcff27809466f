//! Unusual use of a connection: pipelining, partial requests, and uncommon framing or HTTP versions.

use support::{
    prelude::*,
    wire::{Wire, post},
};

#[tokio::test(flavor = "multi_thread")]
async fn what_follows_a_body_is_the_next_request() {
    let server = counting(fresh_store(), |layer| layer).await;

    let mut wire = Wire::connect(&server).await;
    let head = "POST /pay HTTP/1.1\r\nhost: a.example\r\nidempotency-key: k\r\ncontent-length: 3\r\n\r\n";
    wire.send(format!("{head}abc{}", post("k2", "next"))).await;
    assert_eq!(wire.answer().await.body, b"run 1 of abc");
    assert_eq!(wire.answer().await.body, b"run 2 of next");

    wire.send(format!("{head}abcdef\r\n\r\n")).await;
    assert!(wire.answer().await.is_replay(), "the lie in the length does not reach the body");
    assert_eq!(wire.answer().await.status, 400, "what is left is not a request");
    assert!(wire.rest().await.is_empty());
    assert_eq!(server.runs.total(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_framings_at_once_are_one_request_at_most() {
    let server = counting(fresh_store(), |layer| layer).await;
    let mut wire = Wire::connect(&server).await;
    let head = "POST /pay HTTP/1.1\r\nhost: a.example\r\nidempotency-key: k\r\n";
    wire.send(format!("{head}content-length: 4\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n")).await;
    let answer = wire.answer().await;
    // RFC 9112, section 6.3: either the chunks decide, or the request is refused; the connection is closed.
    assert!(answer.status == 400 || answer.body == b"run 1 of abc", "{answer:?}");
    assert_eq!(server.runs.total(), usize::from(answer.status != 400));
    assert!(wire.rest().await.is_empty(), "no second request is read out of the first one");
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_requests_get_responses_in_order() {
    let server = counting(fresh_store(), |layer| layer).await;
    let mut wire = Wire::connect(&server).await;
    wire.send([post("a", "1"), post("a", "1"), post("b", "2"), post("a", "other"), post("b", "2")].concat()).await;

    assert_eq!(wire.answer().await.body, b"run 1 of 1");
    let retry = wire.answer().await;
    assert!(retry.is_replay() && retry.body == b"run 1 of 1");
    assert_eq!(wire.answer().await.body, b"run 2 of 2");
    assert_eq!(wire.answer().await.problem(), "key-reused");
    assert!(wire.answer().await.is_replay());
    assert_eq!(server.runs.total(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_is_asked_for_only_where_it_is_wanted() {
    let tenant = |head: &http::request::Parts| Some(head.headers.get("x-tenant")?.to_str().unwrap().into());
    let server = counting(fresh_store(), |layer| layer.request_limit(10).scope(tenant)).await;
    for (fields, refused) in [
        ("x-tenant: a\r\nidempotency-key: \"k\r\ncontent-length: 4", Some("key-malformed")),
        ("x-tenant: a\r\nidempotency-key: k\r\ncontent-length: 11", Some("body-too-large")),
        ("idempotency-key: k\r\ncontent-length: 4", Some("unknown-caller")),
        ("x-tenant: a\r\nidempotency-key: k\r\ncontent-length: 4", None),
        ("x-tenant: a\r\nidempotency-key: k\r\ncontent-length: 4", None),
    ] {
        let mut wire = Wire::connect(&server).await;
        wire.send(format!("POST / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\n{fields}\r\n\r\n")).await;
        let answer = wire.answer().await;
        if let Some(problem) = refused {
            assert_eq!(answer.problem(), problem);
            continue;
        }
        assert_eq!(answer.status, 100);
        wire.send("body").await;
        assert_eq!(wire.answer().await.body, b"run 1 of body");
    }
    assert_eq!(server.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_1_0_gets_a_response_with_and_without_keep_alive() {
    let server = counting(fresh_store(), |layer| layer).await;
    let request = "POST / HTTP/1.0\r\nidempotency-key: k\r\ncontent-length: 1\r\n";

    let mut kept = Wire::connect(&server).await;
    for replay in [false, true] {
        kept.send(format!("{request}connection: keep-alive\r\n\r\n1")).await;
        let answer = kept.answer().await;
        assert_eq!((answer.is_replay(), &answer.body[..]), (replay, &b"run 1 of 1"[..]));
    }
    let mut closed = Wire::connect(&server).await;
    closed.send(format!("{request}\r\n1")).await;
    assert!(closed.answer().await.is_replay());
    assert!(closed.rest().await.is_empty());
    assert_eq!(server.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_usable_after_each_of_our_responses() {
    let layer = IdempotencyLayer::new(MemoryStore::new().max_records(2)).request_limit(10);
    let layer = layer.scope(|head| Some(Scope::new(head.headers.get("host")?.to_str().unwrap().trim_matches('-'))));
    let charges = Charges::held();
    let server = serve(pay(&charges, &layer)).await;
    let mut running = [Wire::connect(&server).await, Wire::connect(&server).await];
    for (nr, wire) in running.iter_mut().enumerate() {
        wire.send(post(&nr.to_string(), "small")).await;
    }
    charges.runs.reach(2).await;

    let mut wire = Wire::connect(&server).await;
    for (request, problem) in [
        (post("\"", "small"), "key-malformed"),
        (post("0", "small").replace("a.example", "-"), "unknown-caller"),
        (post("0", "small"), "in-flight"),
        (post("0", "other"), "key-reused"),
        (post("new", "larger than the limit"), "body-too-large"),
        (post("new", "small"), "store-full"),
    ] {
        wire.send(request).await;
        assert_eq!(wire.answer().await.problem(), problem);
    }
    charges.let_go(2);
    for mut first in running {
        assert_eq!(first.answer().await.status, 201);
    }
    assert!(wire.post("0", "small").await.is_replay(), "the same connection, six refusals later");
    assert_eq!(charges.runs.total(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_form_of_the_request_target_does_not_matter() {
    let server = counting(fresh_store(), |layer| layer).await;
    let mut wire = Wire::connect(&server).await;
    for (target, replay) in [("/pay?a=1", false), ("http://a.example/pay?a=1", true), ("/pay?a=1", true)] {
        wire.send(post("k", "").replace("/pay", target)).await;
        let answer = wire.answer().await;
        assert_eq!((answer.status, answer.is_replay()), (201, replay), "{target}");
    }
    wire.send(post("k", "").replace("/pay", "/pay?a=2")).await;
    assert_eq!(wire.answer().await.problem(), "key-reused");
    assert_eq!(server.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_comes_byte_by_byte_is_one_request() {
    let server = counting(fresh_store(), |layer| layer).await;
    let mut wire = Wire::connect(&server).await;
    for replay in [false, true] {
        for byte in post("k", "slowly").bytes() {
            wire.send([byte]).await;
            tokio::task::yield_now().await;
        }
        let answer = wire.answer().await;
        assert_eq!((answer.is_replay(), &answer.body[..]), (replay, &b"run 1 of slowly"[..]));
    }
}
