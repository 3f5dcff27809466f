//! Keys that come from the body or from a function.

use std::panic::catch_unwind;

use tower_idempotency::{IdempotencyKey, KeyError, KeySource, KeySyntax, Rejection};

use super::*;

#[tokio::test]
async fn a_key_in_the_body_runs_once() {
    for (pointer, body, key) in [
        ("/idempotency_key", r#"{"amount":1e400, "idempotency_key" : "a, \u0062:"}"#, "a, b:"),
        ("/a~1~01/1/id", r#" {"a/~1":[{"id":1},{"id":18446744073709551617}]}"#, "18446744073709551617"),
    ] {
        let shop = EchoShop::open(layer().key_source(KeySource::json(pointer))).await;
        let first = json(&shop.post(&[], body).await);
        assert_eq!([&first["key"], &first["body"]], [key, body]);
        assert!(shop.post(&[KEY], body).await.is_replay());
        assert_eq!(shop.post(&[], &body.replacen('{', r#"{"more":1,"#, 1)).await.problem(), "key-reused");
        assert_eq!(shop.runs.total(), 1);
    }
}

#[tokio::test]
async fn different_fields_never_give_the_same_key() {
    let shop = EchoShop::open(layer().key_source(KeySource::json_fields(["/0", "/1"]))).await;
    for (body, key) in [(r#"["a:b","c"]"#, "a%3Ab:c"), (r#"["a","b:c"]"#, "a:b%3Ac"), (r#"["a%3Ab","c"]"#, "a%253Ab:c")]
    {
        assert_eq!(json(&shop.post(&[], body).await)["key"], key);
    }
}

#[tokio::test]
async fn a_bad_body_gets_400_with_the_cause_and_leaves_no_record() {
    let store = fresh_store();
    let shop = EchoShop::open(layer_on(&store).key_source(KeySource::json_fields(["/type", "/data/id"]))).await;
    let with = |id: &str| format!(r#"{{"type":"paid","data":{{"id":{id}}}}}"#);
    for (body, cause) in [
        (" ".to_owned(), KeyError::NotJson),
        ("id=1".to_owned(), KeyError::NotJson),
        (with("1") + "x", KeyError::NotJson),
        ("[".repeat(100_000), KeyError::NotJson),
        ("[]".to_owned(), KeyError::WrongType),
        (with("1.5"), KeyError::WrongType),
        (with("true"), KeyError::WrongType),
        (with("{}"), KeyError::WrongType),
        (with(r#"1,"\u0069d":2"#), KeyError::RepeatedMember),
        (with(r#"1},"data":{"id":2"#), KeyError::RepeatedMember),
        (with("null"), KeyError::MissingField),
        (with(r#""""#), KeyError::Empty),
        (with(r#""é""#), KeyError::NotAscii),
        (with(&"7".repeat(251)), KeyError::TooLong),
    ] {
        let refused = shop.post(&[], &body).await;
        assert_eq!(refused.problem(), "key-malformed");
        // The layer puts its own limit in the place of the general text.
        let cause = if cause == KeyError::TooLong { "255".to_owned() } else { cause.to_string() };
        assert!(refused.detail().contains(&cause), "{body}: {refused:?}");
    }
    assert_eq!((shop.runs.total(), store.len().await), (0, 0));
}

#[tokio::test]
async fn a_body_without_a_key_passes_through_unless_one_is_required() {
    let layer = layer().key_source(KeySource::json("/request_id"));
    let (optional, required) = (EchoShop::open(layer.clone()).await, EchoShop::open(layer.require_key()).await);
    for (run, body) in [(1, "{}"), (2, "{}"), (3, r#"{"request_id":null}"#), (4, "")] {
        assert_eq!(json(&optional.post(&[], body).await), serde_json::json!({ "run": run, "body": body }));
        let refused = required.post(&[KEY], body).await;
        assert!(refused.problem() == "key-missing" && refused.text().contains("/request_id"), "{refused:?}");
    }
    assert_eq!(required.send("GET", "/pay", &[], "").await.status, 201);
}

#[tokio::test]
async fn a_key_is_found_under_each_of_its_spellings() {
    let shop = EchoShop::open(layer().key_source(KeySource::json_any(["/request_id", "/requestId"]))).await;
    for (body, key) in [
        (r#"{"request_id":"a"}"#, "a"),
        (r#"{"requestId":"b"}"#, "b"),
        (r#"{"requestId":"c","request_id":"c"}"#, "c"),
        (r#"{"requestId":"d","request_id":""}"#, "d"),
    ] {
        assert_eq!(json(&shop.post(&[], body).await)["key"], key);
        assert!(shop.post(&[], body).await.is_replay());
    }
    assert_eq!(shop.post(&[], r#"{"requestId":"a"}"#).await.problem(), "key-reused");
    assert_eq!(shop.post(&[], r#"{"requestId":"e","request_id":"f"}"#).await.problem(), "key-malformed");
    for (run, body) in (5..).zip(["", "{}", r#"{"request_id":""}"#]) {
        assert_eq!(json(&shop.post(&[], body).await), serde_json::json!({ "run": run, "body": body }));
    }
}

#[tokio::test]
async fn a_key_is_found_in_a_form_of_either_encoding() {
    const FORM: &str = "application/x-www-form-urlencoded; charset=UTF-8";
    const PARTS: &str = "multipart/form-data; boundary=B";
    let part =
        |name: &str, content: &str| format!("--B\r\ncontent-Disposition: form-data; {name}\r\n\r\n{content}\r\n");
    let file = part(r#"name="photo"; filename="Müller; name=key""#, &part("name=key", "no").replace("--B", "--C"));
    let shop = EchoShop::open(layer().key_source(KeySource::form("key")).require_key()).await;
    for (kind, body, expected) in [
        (FORM, "monkey=no&k%65y=a+%62&note=key%3Dno".to_owned(), Ok("a b")),
        (FORM, "key=c&key=c".to_owned(), Ok("c")),
        (PARTS, file.clone() + &part(r#"name="key""#, "d+%62") + "--B--\r\n", Ok("d+%62")),
        (FORM, "key=e&key=f".to_owned(), Err("key-malformed")),
        (FORM, "key=".to_owned(), Err("key-malformed")),
        (FORM, "key=%FF".to_owned(), Err("key-malformed")),
        (FORM, String::new(), Err("key-missing")),
        (PARTS, file + "--B--", Err("key-missing")),
        (PARTS, part("name=key", "unfinished"), Err("key-malformed")),
        (JSON.1, r#""&key=g&""#.to_owned(), Err("key-missing")),
    ] {
        let response = shop.post(&[(JSON.0, kind)], &body).await;
        match expected {
            Ok(key) => assert_eq!([&json(&response)["key"], &json(&response)["body"]], [key, &body]),
            Err(problem) => assert_eq!(response.problem(), problem, "{body}"),
        }
    }
    assert_eq!(shop.runs.total(), 3);
}

/// The key and the refusals of OASIS Repeatable Requests.
#[tokio::test]
async fn a_function_can_normalize_a_key_and_refuse_with_its_own_status() {
    const ID: &str = "repeatability-request-id";
    const SENT: &str = "repeatability-first-sent";
    const OLD: &str = "Tue, 26 Mar 2019 16:06:51 GMT";
    let source = KeySource::custom(|head, _| match [ID, SENT].map(|name| head.headers.get(name)?.to_str().ok()) {
        [None, None] => Ok(None),
        [_, Some(OLD)] => Err(Rejection::Custom { status: StatusCode::PRECONDITION_FAILED, detail: "Too old." }),
        [Some(id), Some(_)] => IdempotencyKey::new(&id.to_lowercase()).map(Some).map_err(Rejection::KeyMalformed),
        _ => Err(Rejection::KeyMissing),
    });
    let shop = EchoShop::open(layer().key_source(source).key_syntax(KeySyntax::new().uuid_only())).await;
    let (id, sent) = ("8e03978e-40d5-43e8-bc93-6894a57f9324", (SENT, "Thu, 01 Jan 2026 00:00:00 GMT"));
    let old = shop.post(&[(ID, id), (SENT, OLD)], "").await;
    assert!(old.problem() == "refused" && old.status == 412 && json(&old)["detail"] == "Too old.", "{old:?}");
    assert_eq!(shop.post(&[(ID, id)], "").await.problem(), "key-missing");
    assert_eq!(shop.post(&[(ID, "7"), sent], "").await.problem(), "key-malformed");
    assert_eq!(json(&shop.post(&[(ID, id), sent], "").await)["run"], 1);
    assert!(shop.post(&[(ID, &id.to_uppercase()), sent], "").await.is_replay());
    assert_eq!(Rejection::Custom { status: StatusCode::OK, detail: "" }.status(), 500);
}

#[test]
fn a_malformed_pointer_panics_where_it_is_set() {
    for pointers in [&[][..], &[""], &["id"], &["/id", "/a~2"], &["/a~"]] {
        assert!(catch_unwind(|| KeySource::json_fields(pointers.iter().copied())).is_err(), "{pointers:?}");
    }
}

#[cfg(feature = "integrations")]
#[tokio::test]
async fn openapi_names_a_header_only_if_it_carries_the_key() {
    use utoipa::{Modify, openapi::OpenApi};

    let document = r#"{"openapi":"3.1.0","info":{"title":"","version":""},"paths":{"/":{"post":{"responses":{}}}}}"#;
    let header = KeySource::header("webhook-id".parse().unwrap());
    for (source, name) in [(KeySource::json("/id"), None), (header, Some("Webhook-Id"))] {
        let mut api: OpenApi = serde_json::from_str(document).unwrap();
        layer().key_source(source).modify(&mut api);
        assert_eq!(serde_json::to_value(api).unwrap()["paths"]["/"]["post"]["parameters"][0]["name"].as_str(), name);
    }
}

/// A client that appends the header in each attempt sends two lines in its retry, which a proxy may join.
#[tokio::test]
async fn a_retry_that_repeats_its_key_is_told_that_the_first_attempt_may_have_taken_effect() {
    let in_header = layer().key_source(KeySource::header(KEY.0.parse().unwrap()));
    for (layer, retry) in [(layer(), &[KEY, KEY][..]), (layer(), &[(KEY.0, "k, k")]), (in_header, &[KEY, KEY])] {
        let shop = EchoShop::open(layer).await;
        assert_eq!(shop.post(&[KEY], "").await.status, 201);
        let rejected = shop.post(retry, "").await;
        assert_eq!(rejected.problem(), "key-malformed");
        let detail = json(&rejected)["detail"].to_string();
        assert!(detail.contains("an earlier attempt may have taken effect"), "{detail}");
        assert!(!detail.contains("The request was not executed"), "{detail}");
        assert!(shop.post(&[KEY], "").await.is_replay());
    }
}
