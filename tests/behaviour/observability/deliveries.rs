//! The warnings about webhooks.

use std::time::Duration;

use axum::{Router, routing::post};
use http::Request;
use tower::ServiceExt;
use tower_idempotency::{IdempotencyLayer, KeyError, KeySource, MemoryStore};

use super::Log;

#[tokio::test]
async fn a_delivery_that_may_be_lost_or_doubled_logs_one_warning() {
    let large = " ".repeat(3 << 20);
    let [not_json, batch] = [KeyError::NotJson, KeyError::Batch].map(|error| error.to_string());
    for (path, body, warning) in [
        ("/a", r#"{"events":[{"id":"e"}]}"#, None),
        ("/forged", "secret", Some(("webhook_signature_invalid", ""))),
        ("/a", "secret", Some(("webhook_rejected", &not_json))),
        ("/a", r#"{"events":[{"id":"secret"},{"id":"f"}]}"#, Some(("webhook_rejected", &batch))),
        ("/a", &large, Some(("webhook_rejected", "body-too-large"))),
        ("/a", r#"{"challenge":"secret"}"#, Some(("webhook_without_id", ""))),
        ("/secret", r#"{"events":[{"id":"e"}]}"#, Some(("webhook_scope_shared", ""))),
    ] {
        let (log, _guard) = Log::start();
        let id = KeySource::json("/events/0/id");
        let layer = IdempotencyLayer::new(MemoryStore::new()).webhook("hook", id, |head, _| head.uri != "/forged");
        let app = Router::new().route("/{team}", post(async || ())).route_layer(layer);
        for (path, body) in [("/a", r#"{"events":[{"id":"e"}]}"#), (path, body), (path, body)] {
            app.clone().oneshot(Request::post(path).body(body.to_owned()).unwrap()).await.unwrap();
        }
        let warnings = log.lines(&["WARN"]);
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{warnings:?}");
        if let Some((code, reason)) = warning {
            assert_eq!(log.events(code, &[reason]), warnings);
            assert!(!warnings[0].contains("secret"), "{warnings:?}");
        }
    }
}

/// Delivers a body. Returns the status, and whether the response is a replay.
async fn deliver(app: &Router, body: &str) -> (u16, bool) {
    let response = app.clone().oneshot(Request::post("/").body(body.to_owned()).unwrap()).await.unwrap();
    (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"))
}

async fn is_replay(app: &Router, body: &str) -> bool {
    let (status, is_replay) = deliver(app, body).await;
    assert_eq!(status, 200, "{body}");
    is_replay
}

fn bank(id: KeySource) -> Router {
    let layer = IdempotencyLayer::new(MemoryStore::new()).webhook("secret", id, |_, _| true);
    Router::new().route("/", post(async || ())).route_layer(layer)
}

#[tokio::test(start_paused = true)]
async fn an_id_with_an_empty_or_missing_part_logs_one_warning() {
    // An empty part gets another body rejected, and a missing part makes it another event.
    for (number, cause, second) in [
        (r#""number":"","#, Some("empty"), (400, false)),
        (r#""number":" ","#, Some("empty"), (400, false)),
        (r#""number":"\t","#, Some("empty"), (400, false)),
        (r#""number":null,"#, Some("missing"), (200, false)),
        ("", Some("missing"), (200, false)),
        (r#""number":0,"#, None, (200, true)),
        (r#""number":false,"#, None, (200, true)),
        (r#""number":"é","#, None, (200, true)),
    ] {
        for pointers in [["/type", "/number"], ["/number", "/type"]] {
            let (log, _guard) = Log::start();
            let app = bank(KeySource::json_fields(pointers));
            let event = |cents: u32| format!(r#"{{"type":"secret",{number}"cents":{cents}}}"#);
            assert!(!is_replay(&app, &event(500)).await);
            let warnings = log.lines(&["WARN"]);
            assert_eq!(warnings.len(), usize::from(cause.is_some()), "{number} {warnings:?}");
            assert_eq!(deliver(&app, &event(700)).await, second, "{number}");
            if let Some(cause) = cause {
                assert_eq!(log.events("webhook_id_incomplete", &[&format!("cause=\"{cause}\"")]), warnings);
            }
            assert!(!log.text().contains("secret"), "{}", log.text());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_id_that_arrives_with_another_body_is_acknowledged_and_logged() {
    let (log, _guard) = Log::start();
    let app = bank(KeySource::json("/id"));
    for (body, is_known, warnings) in [
        (r#"{"id":"1","type":"paid"}"#, false, 0),
        (r#"{"id":"1","type":"paid"}"#, true, 0),
        (r#"{"id":"1","type":"secret"}"#, true, 1),
    ] {
        assert_eq!(is_replay(&app, body).await, is_known);
        assert_eq!(log.events("webhook_id_reused", &["WARN"]).len(), warnings, "{body}");
    }
    assert!(!log.text().contains("secret"), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn a_missing_part_hides_no_empty_part_and_each_is_logged_once_a_minute() {
    let (log, _guard) = Log::start();
    let app = bank(KeySource::json_fields(["/type", "/number"]));
    for minute in 1..=2 {
        for body in [r#"{"type":"credit"}"#, r#"{"type":"credit","number":""}"#].repeat(3) {
            is_replay(&app, body).await;
        }
        for cause in [r#"cause="missing""#, r#"cause="empty""#] {
            assert_eq!(log.events("webhook_id_incomplete", &[cause]).len(), minute, "{}", log.text());
        }
        tokio::time::sleep(Duration::from_secs(125)).await;
    }
}

#[tokio::test]
async fn an_id_that_is_wholly_empty_or_lacks_a_spelling_is_not_called_incomplete() {
    for (id, body, has_id) in [
        (KeySource::json_fields(["/type", "/number"]), r#"{"type":"","number":" "}"#, false),
        (KeySource::json_fields(["/type", "/number"]), r#"{"type":""}"#, false),
        (KeySource::json("/id"), r#"{"id":""}"#, false),
        (KeySource::form("id"), "id=", false),
        (KeySource::json_any(["/id", "/ID"]), r#"{"id":"","ID":"é"}"#, true),
        (KeySource::json_any(["/id", "/ID"]), r#"{"ID":"é"}"#, true),
    ] {
        let (log, _guard) = Log::start();
        let app = bank(id);
        assert_eq!([is_replay(&app, body).await, is_replay(&app, body).await], [false, has_id], "{body}");
        assert_eq!(log.lines(&["WARN"]).len(), usize::from(!has_id), "{}", log.text());
        assert_eq!(log.events("webhook_without_id", &[]), log.lines(&["WARN"]));
    }
}
