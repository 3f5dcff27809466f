use std::time::Duration;

use axum::{Router, middleware::map_response, response::Response};
use tower_idempotency::{Fingerprinter, IdempotencyLayer, Store};

pub fn for_lambda<S: Store>(
    routes: Router,
    store: S,
    timeout: Duration,
    options: impl FnOnce(IdempotencyLayer<S>) -> IdempotencyLayer<S>,
) -> Router {
    let defaults = IdempotencyLayer::new(store)
        .lease(timeout.max(Duration::from_secs(180)))
        .fingerprint(Fingerprinter::new().semantic());
    let layer = options(defaults).wait(timeout / 10).without_purge().without_search();
    routes.route_layer(layer.clone()).layer(map_response(move |response: Response| {
        let layer = layer.clone();
        async move {
            if layer.drain(timeout / 4).await > 0 {
                eprintln!("a response is not stored yet");
            }
            response
        }
    }))
}
