//! The layer in salvo 1.1. Wrap each handler with `goal`. If you add the layer as a hoop (salvo's middleware), salvo
//! drops the handler when its client disconnects, which interrupts the run.
//!
//! It needs salvo's feature `tower-compat`, the crates `bytes`, `http` and `http-body-util`, and `tower` with `util`.
//! `hoop` also needs tower-http with `map-request-body`.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use salvo::{
    Handler,
    http::ReqBody,
    prelude::{TowerLayerCompat, TowerServiceCompat},
};
use tower::{Layer, ServiceBuilder, ServiceExt, service_fn};
use tower_http::map_request_body::MapRequestBodyLayer;
use tower_idempotency::{Body, IdempotencyLayer, Store};

/// Guards the handlers behind a hoop. salvo drops them when their client disconnects,
/// so the retry of a plain request then gets 409 `outcome-unknown`.
pub fn hoop<S: Store>(layer: &IdempotencyLayer<S>) -> impl Handler {
    let to_salvo = |body: Body<ReqBody>| ReqBody::Boxed {
        inner: Box::pin(body.map_err(Into::into)),
        fuse_config: None,
    };
    // salvo does not accept a body whose error is boxed.
    ServiceBuilder::new()
        .map_response(|response: http::Response<Body<_>>| {
            response.map(|body| body.map_err(io::Error::other))
        })
        .layer(layer.clone())
        .layer(MapRequestBodyLayer::new(to_salvo))
        .compat::<ReqBody>()
}

/// Turns a function into a guarded handler. It keeps running after a disconnect.
pub fn goal<S, F>(
    layer: &IdempotencyLayer<S>,
    handler: impl Fn(http::Request<Bytes>) -> F + Clone + Send + Sync + 'static,
) -> impl Handler
where
    S: Store,
    F: Future<Output = http::Response<String>> + Send + 'static,
{
    let service = service_fn(move |request: http::Request<Body<ReqBody>>| {
        let handler = handler.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
            let response = handler(http::Request::from_parts(head, body)).await;
            Ok::<_, io::Error>(response.map(Full::<Bytes>::from))
        }
    });
    let service = layer
        .layer(service)
        .map_response(|response| response.map(|body| body.map_err(io::Error::other)));
    TowerServiceCompat::<ReqBody, _, _, _>::compat(service)
}
