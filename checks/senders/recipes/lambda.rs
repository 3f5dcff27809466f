use std::time::Duration;

use tokio::time::Instant;
use tower_idempotency::{IdempotencyLayer, Store};

pub fn lambda_layer<S: Store>(
    store: S,
    timeout: Duration,
    options: impl FnOnce(IdempotencyLayer<S>) -> IdempotencyLayer<S>,
) -> IdempotencyLayer<S> {
    let layer = options(IdempotencyLayer::new(store));
    layer.wait(timeout / 10).without_purge().without_search()
}

/// Runs an invocation, which sends its response, and then waits for the layer's runs.
pub async fn finish<S: Store, F: Future>(
    layer: IdempotencyLayer<S>,
    timeout: Duration,
    invocation: F,
) -> F::Output {
    let start = Instant::now();
    let sent = invocation.await;
    // Only a Managed Instance has this variable, and Lambda never freezes those.
    let can_freeze = std::env::var_os("AWS_LAMBDA_MAX_CONCURRENCY").is_none();
    let left = (timeout * 9 / 10).saturating_sub(start.elapsed());
    if can_freeze && layer.drain(left).await > 0 {
        eprintln!("a response is not stored yet");
    }
    sent
}
