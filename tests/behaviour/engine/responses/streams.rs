//! A streamed response that `not-committed` replaces.

use std::sync::Mutex;

use futures_util::{StreamExt, stream};
use tokio::{sync::oneshot, time::timeout};
use tower_idempotency::testing::{Fault, Faulty, Operation};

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
