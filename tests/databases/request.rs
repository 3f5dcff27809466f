//! Sends one request through a layer to a handler on axum, without a socket.

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    response::{IntoResponse, Response},
    routing::post,
};
use futures_util::{FutureExt, future::BoxFuture};
use http::Request;
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, Store};

/// Boxed so that axum is compiled once, and not for each closure.
type Handler = Arc<dyn Fn(Attempt) -> BoxFuture<'static, Response> + Send + Sync>;

/// Returns the status of the response.
pub(crate) fn send<S: Store, H, F>(layer: IdempotencyLayer<S>, key: &str, handler: H) -> BoxFuture<'static, u16>
where
    H: FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
    F: Future<Output: IntoResponse> + Send + 'static,
{
    let handler = move |attempt| {
        let response = handler.clone()(attempt);
        async { response.await.into_response() }.boxed()
    };
    call(route(Arc::new(handler)).route_layer(layer), key)
}

fn route(handler: Handler) -> Router {
    Router::new().route("/", post(move |attempt: Attempt| handler(attempt)))
}

fn call(app: Router, key: &str) -> BoxFuture<'static, u16> {
    let request = Request::post("/").header("idempotency-key", key).body(Body::empty()).unwrap();
    Box::pin(async { app.oneshot(request).await.unwrap().status().as_u16() })
}
