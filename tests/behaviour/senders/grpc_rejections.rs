//! The name that a rejection has in gRPC, gRPC-Web and Connect.

use axum::body::Body;
use http::{HeaderValue, Response};
use support::{charges::Charges, sockets::PATIENCE};
use tower_idempotency::{
    MemoryStore, OnAbandoned, Outcome,
    testing::{Fault, Faulty, Operation},
};

use super::*;

const NAME: &str = "idempotency-rejection";
const GRPC: &str = "application/grpc";
const PROTOCOLS: [&str; 7] = [
    GRPC,
    "application/grpc-web+proto",
    "application/grpc-web+json",
    "application/grpc-web-text",
    "application/connect+proto",
    "application/connect+json",
    "application/proto",
];

fn preset() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).store_timeout(PATIENCE).grpc()
}

/// Serves a handler that fails with `INVALID_ARGUMENT`, as `key-reused` does.
fn validating(layer: IdempotencyLayer<impl Store>) -> Router {
    Router::new().fallback(async || [(JSON.0, GRPC), ("grpc-status", "3")]).layer(layer)
}

async fn call(app: &Router, protocol: &str, key: Option<&str>, seat: u8) -> HeaderMap {
    let mut request = Request::post("/t.Seats/Book").header(JSON.0, protocol);
    if let Some(key) = key {
        request = request.header(KEY.0, key);
    }
    let message = Body::from(vec![0, 0, 0, 0, 2, 8, seat]);
    app.clone().oneshot(request.body(message).unwrap()).await.unwrap().into_parts().0.headers
}

fn names(headers: &HeaderMap) -> Vec<&str> {
    headers.get_all(NAME).iter().map(|name| name.to_str().unwrap()).collect()
}

#[tokio::test]
async fn a_reused_key_has_a_name_and_the_handlers_own_error_has_none() {
    for protocol in PROTOCOLS {
        let app = validating(preset());
        let first = call(&app, protocol, Some("k"), 1).await;
        let replay = call(&app, protocol, Some("k"), 1).await;
        assert!(!first.contains_key(NAME), "{first:?}");
        assert!(replay.contains_key("idempotent-replayed") && !replay.contains_key(NAME), "{replay:?}");
        assert_eq!(names(&call(&app, protocol, Some("k"), 2).await), ["key-reused"], "{protocol}");
    }
}

#[tokio::test]
async fn a_rejection_before_the_run_has_its_name_in_each_protocol() {
    let broken = Faulty::new(MemoryStore::new());
    broken.fail_all(Operation::Claim, Fault::BeforeEffect);
    for (app, key, name) in [
        (validating(preset().require_key()), None, "key-missing"),
        (validating(preset()), Some(""), "key-malformed"),
        (validating(preset().scope(|_| None)), Some("k"), "unknown-caller"),
        (validating(preset().request_limit(3)), Some("k"), "body-too-large"),
        (validating(IdempotencyLayer::new(broken).grpc()), Some("k"), "store-unavailable"),
    ] {
        for protocol in PROTOCOLS {
            assert_eq!(names(&call(&app, protocol, key, 1).await), [name], "{protocol}");
        }
    }
}

#[tokio::test]
async fn a_rejection_that_follows_a_run_has_its_name_in_each_protocol() {
    for protocol in PROTOCOLS {
        let charges = Charges::held();
        let held = charges.clone();
        let interrupted = async move || (Outcome::Interrupted, held.charge().await);
        let app = Router::new().fallback(interrupted).layer(preset().on_abandoned(OnAbandoned::Refuse));
        let duplicate = async {
            charges.runs.reach(1).await;
            assert_eq!(names(&call(&app, protocol, Some("k"), 1).await), ["in-flight"], "{protocol}");
            charges.let_go(1);
        };
        tokio::join!(call(&app, protocol, Some("k"), 1), duplicate);
        assert_eq!(names(&call(&app, protocol, Some("k"), 1).await), ["outcome-unknown"], "{protocol}");

        let ignores_error = async |attempt: Attempt| {
            attempt.step("charge", async |_| Err::<(), _>("timeout")).await.unwrap_err();
        };
        let app = Router::new().fallback(ignores_error).layer(preset().resumable().scope(|_| Some("anna".into())));
        assert_eq!(names(&call(&app, protocol, Some("k"), 1).await), ["not-committed"], "{protocol}");
    }
}

#[tokio::test]
async fn the_rejection_of_a_scope_function_is_named_unless_it_has_its_own_name() {
    for (status, line, name) in [
        (401, (JSON.0, "text/plain"), "unknown-caller"),
        (403, JSON, "unknown-caller"),
        (200, ("grpc-status", "16"), "unknown-caller"),
        (401, (NAME, "token-expired"), "token-expired"),
    ] {
        let rejection = move || Response::builder().status(status).header(line.0, line.1).body(Body::empty()).unwrap();
        let app = validating(preset().scope_async(move |_| async move { Err(rejection()) }));
        for protocol in PROTOCOLS {
            assert_eq!(names(&call(&app, protocol, Some("k"), 1).await), [name], "{protocol}, {status}");
        }
    }
}

#[tokio::test]
async fn a_rejection_keeps_its_name_when_a_function_changes_its_code_and_message() {
    let layer = preset().require_key().rejection_response(|_, response| {
        response.headers_mut().insert("grpc-status", 9.into());
        response.headers_mut().insert("grpc-message", HeaderValue::from_static("ours"));
    });
    let rejected = call(&validating(layer), GRPC, None, 1).await;
    assert_eq!([&rejected["grpc-status"], &rejected["grpc-message"]], ["9", "ours"]);
    assert_eq!(names(&rejected), ["key-missing"]);
    // Clients compare the code in these details with `grpc-status`.
    assert!(!rejected.contains_key("grpc-status-details-bin"));
}

#[tokio::test]
async fn a_function_can_replace_or_remove_the_name() {
    let replaces = preset().require_key().rejection_response(|_, response| {
        response.headers_mut().insert(NAME, HeaderValue::from_static("ours"));
    });
    assert_eq!(names(&call(&validating(replaces), GRPC, None, 1).await), ["ours"]);

    let removes = preset().require_key().rejection_response(|_, response| drop(response.headers_mut().remove(NAME)));
    assert!(!call(&validating(removes), GRPC, None, 1).await.contains_key(NAME));
}

#[tokio::test]
async fn without_the_preset_a_rejection_has_no_such_header() {
    let app = validating(IdempotencyLayer::new(MemoryStore::new()).require_key());
    let rejected = call(&app, GRPC, None, 1).await;
    assert!(rejected[JSON.0] == "application/problem+json" && !rejected.contains_key(NAME), "{rejected:?}");
}
