//! Invalid input starts no run and creates no record, and the connection stays usable or is closed cleanly.

use support::{prelude::*, wire::Wire};
use tower_idempotency::{KeyError, Profile, Rejection};

/// What a client must not send, as the value of the header: one member and more of each kind.
fn malformed() -> Vec<Vec<u8>> {
    let quoting = ["\"abc", "\"", "\"abc\\\"", "\"a\\bc\"", "\"abc\\", "\"abc\"x", "\"\"", "\"  \"", "\"a\tb\""];
    let lists = ["a, a", "a,b", ",", "\"a\",\"b\""];
    let characters = ["", "   ", "a b", "a\"b", "a;b", "a\\b", "\t", "a\tb"];
    let longer = ["\"abc\" \"abc\"", "\"a\", \"a\""].map(str::to_owned);
    let too_long = ["a".repeat(256), format!("\"{}\"", "a".repeat(256))];
    let bytes = [&b"\xC3\xA9"[..], b"\"\xC3\xA9\"", b"a\xFF", b"\x80"].map(<[u8]>::to_vec);
    let texts = quoting.into_iter().chain(lists).chain(characters).map(str::to_owned).chain(longer).chain(too_long);
    texts.map(String::into_bytes).chain(bytes).collect()
}

fn request(key: &[u8]) -> Vec<u8> {
    let head = b"POST /pay HTTP/1.1\r\nhost: a.example\r\ncontent-length: 2\r\nIdempotency-Key: ";
    [&head[..], key, b"\r\n\r\n{}"].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_key_is_refused_and_leaves_nothing_behind() {
    let server = counting(fresh_store(), |layer| layer).await;
    let mut wire = Wire::connect(&server).await;
    for line in malformed() {
        wire.send(request(&line)).await;
        assert_eq!(wire.answer().await.problem(), "key-malformed", "{:?}", String::from_utf8_lossy(&line));
    }
    // After these the server closes the connection by itself.
    let control = (0..0x20).chain([0x7F]).filter(|byte| !b"\t\n\r".contains(byte));
    let control = control.flat_map(|byte| [[b'a', byte, b'b'].to_vec(), [b'"', byte, b'"'].to_vec()]);
    let folded = [&b"half\r\n  half"[..], b"\r\n half", b"\"half\r\n\thalf\""].map(<[u8]>::to_vec);
    for line in control.chain(folded) {
        let mut wire = Wire::connect(&server).await;
        wire.send(request(&line)).await;
        assert_eq!(wire.answer().await.status, 400, "{line:?}");
    }
    assert_eq!(server.runs_and_records().await, (0, 0));
    assert_eq!(wire.post("good", "{}").await.body, b"run 1 of {}", "the connection is usable");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_in_two_lines_is_refused_be_they_equal_or_not() {
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer).await;
        for second in ["a", "b", "\"a\"", ""] {
            let request = keyed(&server, "/", "a").header("idempotency-key", second);
            let answer = http.send(request.body(Full::default()).unwrap()).await.unwrap();
            assert_eq!(answer.problem(), "key-malformed");
            assert_eq!(answer.detail(), Rejection::KeyMalformed(KeyError::Repeated).detail());
            assert!(answer.detail().contains(&KeyError::Repeated.to_string()), "{answer:?}");
        }
        assert_eq!(server.runs_and_records().await, (0, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_key_under_both_header_names_is_one_key_and_two_keys_are_refused() {
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer).await;
        let send = async |second| {
            let request = keyed(&server, "/", "a").header("x-idempotency-key", second);
            http.send(request.body(Full::default()).unwrap()).await.unwrap()
        };
        for (second, reason) in [("b", KeyError::Conflicting), ("A", KeyError::Conflicting), ("", KeyError::Empty)] {
            let refused = send(second).await;
            assert_eq!(refused.problem(), "key-malformed");
            assert!(refused.detail().contains(&reason.to_string()), "{refused:?}");
        }
        assert_eq!(server.runs_and_records().await, (0, 0));

        assert_eq!(send("a").await.status, 201);
        assert!(send("\"a\"").await.is_replay());
        assert!(http.post(&server, "/", "a", "").await.is_replay());
        assert_eq!(server.runs_and_records().await, (1, 1));
    }
}

/// Key lines as they stand on the wire, which would break out of a header, a log line or a document, and whether a handler may run.
fn injections() -> Vec<(Vec<u8>, bool)> {
    let line = |value: &[u8]| [b"idempotency-key: ", value, b"\r\n"].concat();
    vec![
        (line(b"k%0d%0ax-evil:%201"), true),
        (line(b"\"k\\r\\nx-evil: 1\""), false),
        (line(b"\"k x-evil: 1\""), true),
        (line(b"<script>x-evil</script>"), true),
        (line(b"\"</script><x-evil>\\\"}\""), true),
        (line(b"k\rx-evil: 1"), false),
        (line(b"k\nx-evil: 1"), true),
        (line(b"k\0x-evil"), false),
        (line(b"k\x1b[31mx-evil"), false),
        (line(b"k\x7fx-evil"), false),
        (line(b"k\xc2\x85x-evil"), false),
        (line(b"k\xff\xfex-evil"), false),
        (line(b"\"k\",\"x-evil\""), false),
        (line(b"k, x-evil"), false),
        (line(b"k;x-evil=1"), false),
        (line(b"\"k\";x-evil=1"), true),
        (b"idempotency-key: k\r\n x-evil: 1\r\n".to_vec(), false),
        (b"idempotency-key: k\r\n\tx-evil: 1\r\n".to_vec(), false),
        (b"idempotency-key : kx-evil\r\n".to_vec(), false),
        (line(b"k").repeat(50), false),
        (line(b"k").repeat(300), false),
        (line(&[b'k'; 1024]), false),
        (line(&[b'k'; 1 << 20]), false),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_a_key_contains_there_is_one_response_and_it_does_not_carry_it_on() {
    for (lines, may_run) in injections() {
        let shown = String::from_utf8_lossy(&lines[..lines.len().min(80)]).into_owned();
        let server = counting(fresh_store(), |layer| layer).await;
        let mut wire = Wire::connect(&server).await;
        let head = b"POST /pay HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\nconnection: close\r\n";
        // The server may hang up before it has read it all.
        wire.try_send([&head[..], &lines, b"\r\n"].concat()).await;
        let text = String::from_utf8_lossy(&wire.rest().await).to_lowercase();

        let answers = text.matches("http/1.1 ").count();
        assert!(answers == 1 || (answers == 0 && lines.len() > 1000), "{answers} answers to {shown:?}: {text}");
        assert!(!text.contains("x-evil"), "{shown:?}: {text}");
        assert!(server.runs.total() <= usize::from(may_run), "{} runs for {shown:?}", server.runs.total());
        if let Some((_, body)) = text.split_once("\r\n\r\n")
            && text.contains("application/problem+json")
        {
            let document: serde_json::Value = serde_json::from_str(body).unwrap();
            assert_eq!(document["status"], 400, "{shown:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_up_to_255_characters_with_any_printable_one_in_quotes_are_accepted() {
    let printable: String = (' '..='~').map(String::from).collect();
    let escaped = printable.replace('\\', "\\\\").replace('"', "\\\"");
    let longest = "a".repeat(255);
    let keys: [&str; 4] = [&longest, &format!("\"{}\"", "b".repeat(255)), &format!("\"{escaped}\""), "\"c, d; e\""];
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer).await;
        for key in keys {
            twice(|| http.post(&server, "/", key, "")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quoted_and_bare_are_one_key_and_another_case_is_another() {
    let (http, server) = (Http::new(Version::Http2), counting(fresh_store(), |layer| layer).await);
    for (key, is_replay) in
        [("abc", false), ("\"abc\"", true), ("\"abc\";v=1", true), ("abc", true), ("\"ABC\"", false)]
    {
        assert_eq!(http.post(&server, "/", key, "").await.is_replay(), is_replay, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatch_does_no_damage() {
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer).await;
        let first = http.post(&server, "/", "k", "{\"amount\":1}").await;
        assert_eq!(http.post(&server, "/", "k", "{\"amount\":2}").await.problem(), "key-reused");
        assert_eq!(http.post(&server, "/else", "k", "{\"amount\":1}").await.problem(), "key-reused");
        let retry = http.post(&server, "/", "k", "{\"amount\":1}").await;
        assert_eq!((retry.is_replay(), retry.body), (true, first.body));
        assert_eq!(server.runs_and_records().await, (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_body_after_a_stored_400_is_told_to_use_a_new_key() {
    let handler =
        |seen: Seen| reply(Response::builder().status(if seen.body == "good" { 201 } else { 400 }), "handler");
    let (http, server) = (Http::new(Version::Http1), guarded(fresh_store(), |layer| layer, handler).await);
    assert_eq!(http.post(&server, "/", "k", "bad").await.body, "handler");
    let corrected = http.post(&server, "/", "k", "good").await;
    assert_eq!(corrected.problem(), "key-reused");
    assert!(corrected.detail().contains("new key"));
    assert_eq!(http.post(&server, "/", "k2", "good").await.status, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_response_of_ours_repeats_the_key_or_the_body() {
    let (http, server) =
        (Http::new(Version::Http1), counting(fresh_store(), |layer| layer.response_limit(1).request_limit(20)).await);
    http.post(&server, "/", "zebra", "giraffe").await;
    let too_long = "zebra".repeat(60);
    for (key, body, problem) in [
        ("zebra", "giraffe", "not-replayable"),
        ("zebra", "other giraffe", "key-reused"),
        ("zebra", "a giraffe that has more than 20 bytes", "body-too-large"),
        ("zebra zebra", "giraffe", "key-malformed"),
        ("\"zebra", "giraffe", "key-malformed"),
        (&too_long, "giraffe", "key-malformed"),
    ] {
        let answer = http.post(&server, "/", key, body).await;
        assert_eq!(answer.problem(), problem);
        let shown = format!("{:?} {}", answer.headers, answer.text());
        assert!(!shown.contains("zebra") && !shown.contains("giraffe"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ietf_profile_wants_quotes_and_refuses_a_mismatch_with_422() {
    let (http, server) =
        (Http::new(Version::Http1), counting(fresh_store(), |layer| layer.profile(Profile::Ietf)).await);
    assert_eq!(http.post(&server, "/", "k", "a").await.problem(), "key-malformed");
    assert_eq!(http.post(&server, "/", "\"k\"", "a").await.status, 201);
    let mismatch = http.post(&server, "/", "\"k\"", "b").await;
    assert_eq!((mismatch.status.as_u16(), mismatch.problem().as_str()), (422, "key-reused"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stripe_profile_adds_the_error_object_of_stripe() {
    let (http, server) =
        (Http::new(Version::Http1), counting(fresh_store(), |layer| layer.profile(Profile::Stripe)).await);
    assert_eq!(http.post(&server, "/", "k", "a").await.status, 201);
    let mismatch = http.post(&server, "/", "k", "b").await;
    assert_eq!(mismatch.problem(), "key-reused");
    assert!(mismatch.text().contains("idempotency_error"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_layers_own_responses_can_be_changed() {
    let change = |rejection: &Rejection, response: &mut Response<Bytes>| {
        response.headers_mut().insert("link", "</keys>".parse().unwrap());
        if let Rejection::KeyMalformed(_) = rejection {
            *response = Response::builder().status(418).body("own".into()).unwrap();
        }
    };
    let (http, server) =
        (Http::new(Version::Http1), counting(fresh_store(), |layer| layer.rejection_response(change)).await);
    let replaced = http.post(&server, "/", "\"", "").await;
    assert_eq!((replaced.status.as_u16(), &replaced.body[..]), (418, &b"own"[..]));
    http.post(&server, "/", "k", "a").await;
    let changed = http.post(&server, "/", "k", "b").await;
    assert_eq!(changed.problem(), "key-reused");
    assert_eq!(changed.headers["link"], "</keys>");
}
