//! The warnings about webhooks.

use axum::{Router, routing::post};
use http::Request;
use tower::ServiceExt;
use tower_idempotency::{IdempotencyLayer, KeySource, MemoryStore};

use super::Log;

#[tokio::test]
async fn a_delivery_that_may_be_lost_or_doubled_logs_one_warning() {
    let large = " ".repeat(3 << 20);
    for (path, body, warning) in [
        ("/a", r#"{"events":[{"id":"e"}]}"#, None),
        ("/forged", "secret", Some("failed its signature check")),
        ("/a", "secret", Some("not valid JSON")),
        ("/a", r#"{"events":[{"id":"secret"},{"id":"f"}]}"#, Some("several events")),
        ("/a", &large, Some("body-too-large")),
        ("/a", r#"{"challenge":"secret"}"#, Some("has no ID")),
        ("/secret", r#"{"events":[{"id":"e"}]}"#, Some("several paths")),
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
        assert!(
            warning.is_none_or(|text| warnings[0].contains(text) && !warnings[0].contains("secret")),
            "{warnings:?}"
        );
    }
}
