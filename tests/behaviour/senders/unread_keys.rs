//! A key that is sent in an unusual way is read, rejected with the reason, or logged.

use support::log::Log;
use tower_idempotency::{KeyError, KeySource, KeySyntax};

use super::*;

const FORM: &str = "application/x-www-form-urlencoded";

async fn send_bytes(shop: &EchoShop, lines: &[Line<'_>], body: &[u8]) -> Answer {
    let request = Request::post(shop.server.uri("/pay"));
    let request = lines.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    Http::each()[0].send(request.body(body.to_vec().into()).unwrap()).await.unwrap()
}

/// Asserts that the body has the key `k1`, for a plain layer and for a webhook.
async fn assert_is_read(source: KeySource, kind: &str, body: &[u8]) {
    for layer in [layer().key_source(source.clone()), layer().webhook("hook", source, |_, _| true)] {
        let key = async |attempt: Option<Attempt>| attempt.map_or(String::new(), |run| run.key().as_str().to_owned());
        let shop = EchoShop::with(|_| Router::new().fallback(key).layer(layer)).await;
        for is_replay in [false, true] {
            let response = send_bytes(&shop, &[(JSON.0, kind)], body).await;
            assert_eq!((response.text(), response.is_replay()), ("k1", is_replay), "{kind}: {}", body.escape_ascii());
        }
    }
}

fn multipart(boundary: &str) -> String {
    let part =
        |name, value| format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    format!("{}{}--{boundary}--\r\n", part("note", "a\r\n\r\nb"), part("key", "k1"))
}

#[tokio::test]
async fn a_form_that_was_written_by_hand_has_its_key() {
    let long = "b".repeat(80);
    for (boundary, body) in [
        ("*****", multipart("*****")),
        ("==a/b==", multipart("==a/b==")),
        ("\"a@b\"; charset=utf-8", multipart("a@b")),
        (&long, multipart(&long)),
        ("B", multipart("B").replace("\r\n", "\n")),
        ("B", multipart("B").replace("--B--\r\n", "--B--\n")),
        ("B", multipart("B").replace("\"\r\n\r\n", "\"\n\n")),
        ("B", multipart("B").replace("a\r\n", "see --B here\r\n")),
        ("B", format!("\u{feff}{}", multipart("B"))),
    ] {
        let kind = format!("multipart/form-data; boundary={boundary}");
        assert_is_read(KeySource::form("key"), &kind, body.as_bytes()).await;
    }
    assert_is_read(KeySource::form("key"), FORM, "\u{feff}key=k1&a=b".as_bytes()).await;
}

#[tokio::test]
async fn json_with_a_byte_order_mark_or_in_latin_1_has_its_key() {
    for body in [&b"\xEF\xBB\xBF{\"id\":\"k1\"}"[..], b"{\"name\":\"M\xFCller\",\"id\":\"k1\"}"] {
        for source in [KeySource::json("/id"), KeySource::json_any(["/ID", "/id"])] {
            assert_is_read(source, JSON.1, body).await;
        }
    }
}

#[tokio::test]
async fn a_form_that_cannot_be_read_is_refused_for_that_cause() {
    const PARTS: Line<'_> = (JSON.0, "multipart/form-data; boundary=B");
    let plain = EchoShop::open(layer().key_source(KeySource::form("key"))).await;
    let form = EchoShop::open(layer().form("key").scope(caller)).await;
    let bad_key = form.post(&[(JSON.0, FORM)], "key=%C3%A9").await;
    assert!(bad_key.text().contains("key-malformed"), "{bad_key:?}");
    for (lines, body) in [
        (&[PARTS][..], multipart("C")),
        (&[PARTS], multipart("B").replace("--B--", "")),
        (&[(JSON.0, "multipart/form-data")], multipart("B")),
        (&[(JSON.0, FORM), ("content-encoding", "gzip")], "compressed".to_owned()),
    ] {
        let refused = plain.post(lines, &body).await;
        assert!(refused.status == 400 && refused.detail().contains(&KeyError::NotForm.to_string()), "{refused:?}");
        let page = form.post(lines, &body).await;
        assert!(page.text().contains("key-malformed") && page.body != bad_key.body, "it has its own advice: {page:?}");
    }
    assert_eq!(plain.runs.total() + form.runs.total(), 0);
    for without_fields in ["", "--B--\r\n"] {
        assert_eq!(plain.post(&[PARTS], without_fields).await.status, 201);
    }
}

#[tokio::test]
async fn spaces_around_a_key_in_a_body_stay_and_are_logged_unless_it_is_a_uuid() {
    const UUID: &str = "8e03978e-40d5-43e8-bc93-6894a57f9324";
    let (log, _guard) = Log::start();
    let layer = layer().key_source(KeySource::json("/id"));
    let uuids = EchoShop::open(layer.clone().key_syntax(KeySyntax::new().uuid_only())).await;
    assert_eq!(json(&uuids.post(&[], &format!(r#"{{"id":" {UUID} "}}"#)).await)["key"], UUID);
    let shop = EchoShop::open(layer).await;
    for (key, warnings) in [("k 1", 0), (" k1", 1), ("k1 ", 1)] {
        assert_eq!(json(&shop.post(&[], &format!(r#"{{"id":"{key}"}}"#)).await)["key"], key);
        assert_eq!(log.events("key_has_spaces", &["WARN"]).len(), warnings);
    }
    let refused = shop.post(&[], r#"{"id":"k1\n"}"#).await;
    assert!(refused.detail().contains(&KeyError::ControlCharacter.to_string()), "{refused:?}");
}

#[tokio::test]
async fn a_key_with_a_method_that_is_not_guarded_is_logged_once_for_each_method() {
    let (log, _guard) = Log::start();
    let shop = EchoShop::open(layer().recommended().scope(caller).require_key()).await;
    let warnings = |method| log.events("method_unguarded", &["WARN", "`methods`", method]).len();
    shop.send("DELETE", "/pay", &[], "").await;
    shop.send("GET", "/pay", &[KEY], "").await;
    shop.post(&[KEY], "").await;
    assert_eq!(warnings(""), 0);
    for method in ["DELETE", "PUT", "DELETE"] {
        shop.send(method, "/pay", &[KEY], "").await;
        assert_eq!(warnings(method), 1);
    }
}

#[tokio::test]
async fn a_key_in_a_header_that_is_not_read_is_logged_once() {
    let own = || layer().key_headers(["x-request-id".parse().unwrap()]);
    for (layer, name, expected) in [
        (layer(), "idempotency_key", 1),
        (layer(), "x_idempotency_key", 1),
        (layer(), "idempotencykey", 1),
        (layer().guard_keyless(), "idempotency_key", 1),
        (layer().key_source(KeySource::json("/id")), KEY.0, 1),
        (own(), KEY.0, 1),
        (own(), "x_request_id", 1),
        (own(), "x-request-id", 0),
        (layer(), "x-request-id", 0),
        // The missing ID of a delivery has its own warning.
        (layer().webhook("hook", KeySource::header("webhook-id".parse().unwrap()), |_, _| true), KEY.0, 0),
    ] {
        let (log, _guard) = Log::start();
        let shop = EchoShop::open(layer).await;
        for _ in 0..2 {
            shop.post(&[(name, "hunter2")], "").await;
        }
        assert_eq!(log.events("key_header_unread", &["WARN", "`key_headers`", name]).len(), expected, "{name}");
        assert!(!log.text().contains("hunter2"));
    }
}

#[tokio::test]
async fn with_guard_keyless_a_key_in_an_unread_header_is_not_logged_as_missing() {
    let (log, _guard) = Log::start();
    let layer = layer().recommended().scope(caller).guard_keyless().key_headers(["x-request-id".parse().unwrap()]);
    assert_eq!(EchoShop::open(layer).await.post(&[KEY], "").await.status, 201);
    assert_eq!(["key_header_unread", "key_missing"].map(|code| log.events(code, &[]).len()), [1, 0]);
}

#[tokio::test]
async fn a_header_that_an_outer_layer_has_read_is_not_logged_as_unread() {
    let (log, _guard) = Log::start();
    let shop = EchoShop::with(|routes| routes.layer(layer().key_source(KeySource::json("/id"))).layer(layer())).await;
    assert_eq!(json(&shop.post(&[KEY], "{}").await)["key"], KEY.1);
    assert_eq!(log.events("key_header_unread", &[]).len(), 0);
}

#[tokio::test]
async fn spaces_in_a_quoted_key_in_a_header_are_not_logged() {
    let (log, _guard) = Log::start();
    assert_eq!(json(&EchoShop::open(layer()).await.post(&[(KEY.0, "\" k1 \"")], "").await)["key"], " k1 ");
    assert_eq!(log.events("key_has_spaces", &[]).len(), 0);
}

#[tokio::test]
async fn a_grpc_health_check_is_not_logged_for_its_missing_key() {
    let (log, _guard) = Log::start();
    let shop = EchoShop::open(layer().recommended().scope(caller).grpc()).await;
    for (path, expected) in [("/grpc.health.v1.Health/Check", 0), ("/shop.Shop/Pay", 1)] {
        assert_eq!(shop.send("POST", path, &[], "").await.status, 201);
        assert_eq!(log.events("key_missing", &[]).len(), expected, "{path}");
    }
}
