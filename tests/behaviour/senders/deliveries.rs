//! What real webhook senders deliver: handshakes, unusual IDs, batches and large bodies.

use tower_idempotency::{KeyError, KeySource, KeySyntax};

use super::{recipes::teams::per_team, *};

const FORGED: Line<'_> = ("x-forged", "");

fn webhook(id: KeySource) -> IdempotencyLayer<Fresh> {
    layer().webhook("webhook/chat", id, |head, _| !head.headers.contains_key(FORGED.0))
}

fn in_header() -> KeySource {
    KeySource::header("webhook-id".parse().unwrap())
}

/// Delivers an event that has to run, and a duplicate that must not. Returns its key.
async fn book(shop: &EchoShop, lines: &[Line<'_>], body: &str) -> String {
    let first = shop.post(lines, body).await;
    assert!(first.status == 201 && !first.is_replay(), "{body}: {first:?}");
    assert!(shop.post(lines, body).await.is_replay(), "{body}");
    json(&first)["key"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_verified_handshake_without_an_id_reaches_the_handler() {
    for source in [KeySource::json("/id"), KeySource::json_fields(["/id", "/time"]), in_header()] {
        let layer = webhook(source);
        let (plain, guarded) =
            (EchoShop::open(layer.clone()).await, EchoShop::open(layer.clone().guard_keyless()).await);
        let strict = EchoShop::open(layer.require_key()).await;
        for (run, body) in (1..).zip([r#"{"challenge":"c"}"#, r#"{"id":""}"#, "", ""]) {
            assert_eq!(plain.post(&[FORGED], body).await.problem(), "bad-signature");
            assert_eq!(json(&plain.post(&[], body).await), serde_json::json!({ "run": run, "body": body }));
            assert_eq!(json(&guarded.post(&[], body).await)["attempt"], 1);
            assert_eq!(strict.post(&[], body).await.problem(), "key-missing");
        }
        assert_eq!((guarded.runs.total(), strict.runs.total()), (4, 0));
    }
}

#[tokio::test]
async fn an_id_may_have_any_parts_and_each_names_its_own_event() {
    let shop = EchoShop::open(webhook(KeySource::json_fields(["/id", "/part"]))).await;
    let long = ["a", "b"].map(|end| format!(r#""{}{end}""#, "x".repeat(2000)));
    for part in [r#""é""#, r#""è""#, r#""""#, r#"" ""#, r#""\t""#, "true", "false", "1.5", "1.6", &long[0], &long[1]]
    {
        book(&shop, &[], &format!(r#"{{"id":"e","part":{part}}}"#)).await;
        let changed = shop.post(&[], &format!(r#"{{"retry":2,"part":{part},"id":"e"}}"#)).await;
        // An ID with an empty field may be that of another event.
        assert_eq!(changed.is_replay(), ![r#""""#, r#"" ""#, r#""\t""#].contains(&part), "{part}");
    }
    // Without one of its parts, the rest of an ID does not tell events apart.
    for body in [r#"{"id":"e","customer":1}"#, r#"{"id":"e","customer":2}"#] {
        book(&shop, &[], body).await;
    }
    assert_eq!(shop.post(&[], r#"{"id":"e","part":{}}"#).await.problem(), "key-malformed");
}

#[tokio::test]
async fn an_id_keeps_its_stored_form_in_every_source() {
    const DIGEST: &str = "sha256-47b6dfa944b20fb881450e4aca5b8af33997b99999af59529e9ab097aa955f99";
    for (id, key) in [("a:1", "a:1"), ("Müller", DIGEST)] {
        for (source, body) in [
            (KeySource::json("/id"), format!(r#"{{"id":"{id}"}}"#)),
            (KeySource::json_any(["/ID", "/id"]), format!(r#"{{"id":"{id}"}}"#)),
            (KeySource::form("id"), format!("id={id}")),
            (in_header(), String::new()),
        ] {
            assert_eq!(book(&EchoShop::open(webhook(source)).await, &[("webhook-id", id)], &body).await, key);
        }
    }
    let long = "x".repeat(300);
    let shop = EchoShop::open(webhook(in_header()).key_syntax(KeySyntax::new().max_length(300))).await;
    assert_eq!(book(&shop, &[("webhook-id", &long)], "").await, long);
}

#[tokio::test]
async fn a_batch_is_refused_and_never_acknowledged_for_its_first_event() {
    let shop = EchoShop::open(webhook(KeySource::json("/statuses/0/id"))).await;
    assert_eq!(book(&shop, &[], r#"{"statuses":[{"id":"a"}]}"#).await, "a");
    let batch = shop.post(&[], r#"{"statuses":[{"id":"a"},{"id":"b"}]}"#).await;
    assert!(batch.status == 400 && batch.detail().contains(&KeyError::Batch.to_string()), "{batch:?}");
}

#[tokio::test]
async fn a_delivery_that_axum_accepts_is_not_too_large() {
    let (shop, id) = (EchoShop::open(webhook(in_header())).await, [("webhook-id", "1")]);
    assert_eq!(shop.post(&id, &" ".repeat(2 << 20)).await.status, 201);
    let own = EchoShop::open(layer().request_limit(10).webhook("webhook/chat", in_header(), |_, _| true)).await;
    assert_eq!(own.post(&id, "eleven bytes").await.problem(), "body-too-large");
}

#[tokio::test]
async fn one_route_books_an_event_once_for_each_tenant() {
    let teams = per_team(webhook(in_header()), "webhook/github", "/");
    let shop = EchoShop::with(|routes| {
        let routes = routes.route_layer(teams);
        routes.clone().nest("/red", routes.clone()).nest("/blue", routes)
    })
    .await;
    for is_replay in [false, true] {
        for path in ["/hooks/review", "/hooks/deploy", "/a/hook", "/b/hook", "/a/", "/b/", "/red/hook", "/blue/hook"] {
            assert_eq!(shop.send("POST", path, &[("webhook-id", "1"), FORGED], "").await.status, 400);
            let response = shop.send("POST", path, &[("webhook-id", "1")], "").await;
            assert_eq!((response.status.as_u16(), response.is_replay()), (201, is_replay), "{path}");
        }
    }
    assert_eq!(shop.runs.total(), 8);
}

#[tokio::test]
async fn a_team_at_the_end_of_the_path_keeps_its_stored_scope_and_a_wrong_prefix_runs_nothing() {
    let layer = webhook(in_header());
    let deliver = async |layer| {
        let shop = EchoShop::with(|routes| Router::new().nest("/v1", routes.route_layer(layer))).await;
        (shop.send("POST", "/v1/hooks/m%C3%BCller", &[("webhook-id", "1")], "").await, shop.runs.total())
    };
    assert_eq!(deliver(layer.clone().scope(|_| Some("webhook/github/m%C3%BCller".into()))).await.1, 1);
    assert!(deliver(per_team(layer.clone(), "webhook/github", "/v1/hooks/")).await.0.is_replay());
    assert!(deliver(per_team(layer.clone(), "webhook/github", "/v1/hooks")).await.0.is_replay());
    assert_eq!(deliver(per_team(layer.clone(), "webhook/github", "/hooks/")).await.0.problem(), "unknown-caller");
    assert_eq!(deliver(per_team(layer, "webhook/gitlab", "/v1/hooks/")).await.1, 1);
}

#[tokio::test]
async fn an_id_with_an_empty_field_drops_no_other_event() {
    let shop = EchoShop::open(webhook(KeySource::json_fields(["/type", "/id"]))).await;
    let event = |amount: u32| format!(r#"{{"type":"paid","id":"","amount":{amount}}}"#);
    book(&shop, &[], &event(1)).await;
    assert_eq!(shop.post(&[], &event(2)).await.problem(), "key-reused");
    assert!(shop.post(&[], &event(1)).await.is_replay());
}
