//! Streamed responses of work with steps.

use std::sync::Mutex;

use tokio::sync::oneshot;

use crate::engine::harness::*;

/// The stream may hold a connection or a lock that the final write needs.
#[tokio::test(start_paused = true)]
async fn a_stream_that_is_not_sent_is_dropped_before_the_final_write() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = resumable(Arc::clone(&store));
    let (held, dropped) = oneshot::channel::<()>();
    let held = Arc::new(Mutex::new(Some(held)));
    let handler = async move |attempt: Attempt| {
        failing(&attempt, "charge", 504).await.unwrap_err();
        store.fail_next(Operation::Renew, Fault::DelayBefore(Duration::from_secs(2)));
        let held = held.lock().unwrap().take();
        let events = stream::pending().map(move |()| Ok::<_, String>(format!("{held:?}")));
        (status(402), [("content-type", "text/event-stream")], axum::body::Body::from_stream(events))
    };
    let (statuses, dropped) = tokio::join!(send(&layer, handler), timeout(Duration::from_secs(1), dropped));
    assert_eq!((statuses, dropped.is_ok()), ([503], true));
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_come_back_to_a_step_while_it_is_sent() {
    use http_body_util::BodyExt;
    use tower::ServiceExt;

    let (layer, charges) = (in_memory(), Runs::default());
    assert_eq!(send(&layer, async |attempt| failing(&attempt, "charge", 502).await).await, [502]);
    let own = charges.clone();
    let handler = async move |attempt: Attempt| {
        axum::body::Body::from_stream(futures_util::stream::once(async move {
            sleep(MINUTE).await;
            step(&attempt, "charge", &own).await.map(|_| "charged").map_err(|error| error.to_string())
        }))
    };
    let request = http::Request::post("/").header("idempotency-key", "k").body(String::new()).unwrap();
    let response = Router::new().route("/", post(handler)).route_layer(layer.clone()).oneshot(request).await.unwrap();
    assert_eq!(response.collect().await.unwrap().to_bytes(), "charged");
    assert_eq!((charges.total(), fate(&layer).await), (1, "stored"));
}
