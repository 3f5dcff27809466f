//! The logs of hyper, tower-http and the store's driver contain no key, scope or body when requests use real sockets.

use http::{header, request::Parts};
use support::prelude::*;
use tower_http::trace::TraceLayer;

use super::{Log, endings::SECRET};

#[tokio::test]
async fn nothing_around_the_layer_writes_a_key_a_scope_or_a_body_into_the_log() {
    // First, because what is logged on another thread before a subscriber is there is never heard.
    let store = fresh_store();
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(store).scope(|_: &Parts| Some(Scope::new(SECRET)));
    let app = Router::new().route("/pay", post(async || (StatusCode::CREATED, SECRET)));
    let server = serve(app.layer(layer).layer(TraceLayer::new_for_http())).await;
    for (version, key) in VERSIONS.into_iter().zip(["secret-1", "secret-2"]) {
        let http = Http::new(version);
        for is_retry in [false, true] {
            let request = keyed(&server, "/pay", key).header(header::AUTHORIZATION, SECRET);
            let answer = http.send(request.body(SECRET.into()).unwrap()).await.unwrap();
            assert_eq!((answer.status, answer.is_replay()), (StatusCode::CREATED, is_retry));
        }
    }

    let text = log.text().to_lowercase();
    assert!(text.contains("hyper") && text.contains("tower_http::trace"), "they are heard: {text}");
    let digits: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    let numbers: Vec<_> = SECRET.bytes().map(|byte| byte.to_string()).collect();
    let written = [SECRET.to_owned(), digits, numbers.join(", ")];
    let told = text.lines().find(|line| written.iter().any(|secret| line.contains(secret)));
    assert_eq!(told, None);
}
