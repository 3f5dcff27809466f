//! The layer in poem 3.1. Use this adapter, because poem's own adapter for Tower layers passes poem's request type,
//! which the layer does not accept.
//!
//! It needs poem's feature `tower-compat`, the crates `bytes`, `http` and `http-body-util`, and `tower` with `util`.

use std::{convert::Infallible, io, sync::Arc};

use http_body_util::{BodyExt, combinators::BoxBody};
use poem::{
    Endpoint, EndpointExt, Request, RequestParts,
    endpoint::TowerCompatExt,
    http::uri::{Scheme, Uri},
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
            let (local, remote, nested) = head
                .extensions
                .remove::<(LocalAddr, RemoteAddr, Uri)>()
                .expect("`before` adds them");
            let mut head = RequestParts::from((head, local, remote, Scheme::HTTP));
            head.uri = nested;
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
        let local = request.local_addr().clone();
        let remote = request.remote_addr().clone();
        let nested = request.uri().clone();
        request.extensions_mut().insert((local, remote, nested));
        // `nest` removes its prefix, without which two routes could look alike to the
        // layer. A request from `Request::builder` has only "/" as its original path.
        if request.original_uri().path() != "/" {
            *request.uri_mut() = request.original_uri().clone();
        }
        Ok(request)
    })
}
