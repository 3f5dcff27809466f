//! Helpers that keep the tests quick to compile and to run.

use std::{sync::Arc, time::Duration};

use axum::{
    response::{IntoResponse, Response},
    routing::{MethodRouter, post},
};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, advance, sleep, sleep_until};
use tower_idempotency::Attempt;

/// Lets paused time pass in jumps of an hour, with a few scans after each. `sleep` would run a scan for every minute.
pub(crate) async fn fast_forward(time: Duration) {
    const JUMP: Duration = Duration::from_secs(60 * 60);
    const SCANNING: Duration = Duration::from_secs(90);
    let end = Instant::now() + time;
    while Instant::now() + JUMP + SCANNING <= end {
        advance(JUMP).await;
        sleep(SCANNING).await;
    }
    sleep_until(end).await;
}

/// Routes POST to a boxed handler, so that axum's generic code is not compiled again for each closure.
pub(crate) fn post_boxed<F>(handler: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static) -> MethodRouter
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    route(Arc::new(move |attempt| {
        let response = handler.clone()(attempt);
        Box::pin(async move { response.await.into_response() })
    }))
}

fn route(handler: Arc<dyn Fn(Attempt) -> BoxFuture<'static, Response> + Send + Sync>) -> MethodRouter {
    post(move |attempt: Attempt| handler(attempt))
}
