//! Sends API Gateway events locally through the adapter that `lambda_http::run` uses.

use std::{convert::identity, sync::Arc, time::Duration};

use axum::{
    Router,
    middleware::{Next, from_fn},
    routing::post,
};
use lambda_http::{Adapter, Context, LambdaEvent, request::LambdaRequest};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt;
use tower_idempotency::{
    Attempt, Fingerprinter, IdempotencyLayer, MemoryStore, Purge, Store,
    testing::{Fault, Faulty, Operation},
};

use crate::recipes::lambda::{finish, lambda_layer};

const TIMEOUT: Duration = Duration::from_secs(120);

fn routes() -> Router {
    Router::new().route("/pay", post(async |attempt: Attempt| format!("attempt {}", attempt.number())))
}

/// The recipe, with `finish` around the router instead of the runtime.
fn for_lambda(routes: Router, store: impl Store, timeout: Duration) -> Router {
    let layer = lambda_layer(store, timeout, identity);
    let app = routes.route_layer(layer.clone());
    app.layer(from_fn(move |request, next: Next| finish(layer.clone(), timeout, next.run(request))))
}

/// Like an instance of a function, this runtime is frozen between two calls of `block_on`.
fn instance() -> Runtime {
    Builder::new_current_thread().enable_time().build().unwrap()
}

async fn invoke(app: &Router) -> Value {
    let event = json!({
        "httpMethod": "POST",
        "path": "/pay",
        "headers": { "idempotency-key": "k" },
        "multiValueQueryStringParameters": { "a": ["2", "1"], "b": ["x y"], "c": ["3"], "d": ["4"], "e": ["5"] },
        "requestContext": { "httpMethod": "POST", "identity": {}, "requestTimeEpoch": 0 },
        "body": "{}",
    });
    let event: LambdaRequest = serde_json::from_str(&event.to_string()).unwrap();
    json!(Adapter::from(app.clone()).oneshot(LambdaEvent::new(event, Context::default())).await.unwrap())
}

fn is_replay(response: &Value) -> bool {
    response["multiValueHeaders"]["idempotent-replayed"][0] == "true"
}

#[tokio::test]
async fn a_retry_is_replayed_although_lambda_http_reorders_its_query() {
    let bytes = IdempotencyLayer::new(MemoryStore::new()).fingerprint(Fingerprinter::new().bytes());
    for (app, is_recipe) in
        [(routes().route_layer(bytes), false), (for_lambda(routes(), MemoryStore::new(), TIMEOUT), true)]
    {
        let mut replays = 0;
        for _ in 0..=20 {
            replays += u32::from(is_replay(&invoke(&app).await));
        }
        assert_eq!(replays == 20, is_recipe, "{replays} replays");
    }
}

#[test]
fn a_failed_write_is_repeated_before_the_instance_freezes() {
    for is_recipe in [false, true] {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        (0..3).for_each(|_| store.fail_next(Operation::Complete, Fault::BeforeEffect));
        let layer = || IdempotencyLayer::new(Arc::clone(&store));
        let recipe = || for_lambda(routes(), Arc::clone(&store), TIMEOUT);
        let app = if is_recipe { recipe() } else { routes().route_layer(layer()) };
        let frozen = instance();
        assert_eq!(frozen.block_on(invoke(&app))["body"], "attempt 1");
        // With a short timeout, the retry does not wait long for the frozen instance.
        let retry = for_lambda(routes(), Arc::clone(&store), Duration::from_secs(1));
        assert_eq!(is_replay(&instance().block_on(invoke(&retry))), is_recipe);
    }
}

#[test]
fn after_an_outage_only_the_next_invocation_stores_the_response_of_a_frozen_instance() {
    for is_invoked_again in [false, true] {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        let recipe = || for_lambda(routes(), Arc::clone(&store), TIMEOUT);
        let app = recipe();
        let frozen = instance();
        store.fail_all(Operation::Complete, Fault::BeforeEffect);
        frozen.block_on(async {
            tokio::time::pause();
            assert_eq!(invoke(&app).await["body"], "attempt 1");
        });
        store.heal();
        if is_invoked_again {
            frozen.block_on(app.clone().oneshot(http::Request::new(String::new()))).unwrap();
        }
        let retry = instance().block_on(async {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(300)).await;
            invoke(&recipe()).await
        });
        let expected = if is_invoked_again { "attempt 1" } else { "outcome-unknown" };
        assert!(retry["body"].as_str().unwrap().contains(expected), "{retry}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_function_purges_expired_records() {
    let store = Arc::new(MemoryStore::new());
    invoke(&for_lambda(routes(), Arc::clone(&store), TIMEOUT)).await;
    let purge = lambda_http::service_fn(|_: LambdaEvent<Value>| async { Purge::new(Arc::clone(&store)).run().await });
    for (hours, purged) in [(23, 0), (2, 1)] {
        tokio::time::advance(Duration::from_secs(hours * 3600)).await;
        let event = LambdaEvent::new(json!({ "detail-type": "Scheduled Event" }), Context::default());
        assert_eq!(purge.oneshot(event).await.unwrap(), purged);
    }
}
