//! What becomes of the key of an invocation that Lambda has stopped, if nobody retries.

use std::future::pending;

use axum::routing::post;
use tokio::{
    runtime::Builder,
    time::{advance, timeout},
};
use tower_idempotency::{IdempotencyKey, MemoryStore, Purge, store::RecordId};

use super::{lambda::lambda_layer, *};
use crate::helpers::fast_forward;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn the_key_of_a_stopped_invocation_outlasts_the_purge_until_another_process_scans() {
    let store = Arc::new(MemoryStore::new());
    let options = |layer: IdempotencyLayer<_>| layer.recommended().scope(caller);
    let routes = || Router::new().route("/", post(pending::<()>));
    let function = routes().route_layer(lambda_layer(Arc::clone(&store), Duration::from_secs(30), options));
    // The end of its runtime stops the invocation.
    let invoke = move || {
        Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
            let request = Request::post("/").header(KEY.0, KEY.1).body(String::new()).unwrap();
            timeout(Duration::from_secs(1), function.oneshot(request)).await.unwrap_err();
        });
    };
    std::thread::spawn(invoke).join().unwrap();
    let id = RecordId::new("tenant".into(), IdempotencyKey::new(KEY.1).unwrap());

    advance(400 * DAY).await;
    assert_eq!(Purge::new(Arc::clone(&store)).run().await.unwrap(), 0);
    assert!(store.lookup(&id).await.unwrap().is_some());

    let _long_running = routes().route_layer(options(layer_on(&store)));
    fast_forward(DAY).await;
    assert!(store.lookup(&id).await.unwrap().is_none());
}
