//! The layer in poem 3.1. Use this adapter, because poem's own adapter for Tower layers passes poem's request type,
//! which the layer does not accept.
//!
//! It needs poem's feature `tower-compat`, the crates `bytes`, `http` and `http-body-util`, and `tower` with `util`.

use std::{convert::Infallible, io, sync::Arc};

use http_body_util::{BodyExt, combinators::BoxBody};
use poem::{
    Endpoint, EndpointExt, Request, RequestParts,
    endpoint::TowerCompatExt,
    http::uri::Scheme,
    web::{LocalAddr, RemoteAddr},
};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{Body, IdempotencyLayer, Store};

type PoemBody = BoxBody<bytes::Bytes, io::Error>;

/// Guards an endpoint, such as a `Route`. It keeps running if its client disconnects.
pub fn guard<S: Store>(
    layer: &IdempotencyLayer<S>,
    endpoint: impl Endpoint + 'static,
) -> impl Endpoint + 'static {
    let endpoint = Arc::new(endpoint);
    let service = service_fn(move |request: http::Request<Body<PoemBody>>| {
        let endpoint = Arc::clone(&endpoint);
        async move {
            let (mut head, body) = request.into_parts();
            let (local, remote) = head
                .extensions
                .remove::<(LocalAddr, RemoteAddr)>()
                .expect("`before` adds them");
            let head = RequestParts::from((head, local, remote, Scheme::HTTP));
            // poem's errors, such as 404, must become responses. An error of the
            // service would interrupt the run.
            let response = endpoint
                .get_response(Request::from_parts(
                    head,
                    BoxBody::new(body.map_err(io::Error::other)).into(),
                ))
                .await;
            Ok::<http::Response<PoemBody>, Infallible>(response.into())
        }
    });
    // poem does not accept a body whose error is boxed.
    let service = layer
        .layer(service)
        .map_response(|response| response.map(|body| body.map_err(io::Error::other)));
    service.compat().before(|mut request| async move {
        let addresses = (request.local_addr().clone(), request.remote_addr().clone());
        request.extensions_mut().insert(addresses);
        Ok(request)
    })
}
