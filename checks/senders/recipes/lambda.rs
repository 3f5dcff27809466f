use std::time::Duration;

use axum::{Router, middleware::map_response, response::Response};
use tower_idempotency::{Fingerprinter, IdempotencyLayer, Store};

pub fn for_lambda(
    routes: Router,
    layer: IdempotencyLayer<impl Store>,
    timeout: Duration,
) -> Router {
    let layer = layer.lease(timeout.max(Duration::from_secs(180))).wait(timeout / 10);
    let layer = layer.fingerprint(Fingerprinter::new().semantic());
    let layer = layer.without_purge().without_search();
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
