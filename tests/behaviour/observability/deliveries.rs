//! The warnings about webhooks.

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
