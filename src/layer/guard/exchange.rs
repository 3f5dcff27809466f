//! [`Exchange`], the interface through which `guard` reads the request's body and calls the inner service.
//!
//! `guard` is the large function that deduplicates a request. If it were generic over the application's service, future
//! and bodies, it would be compiled again for each route. This trait hides those types, so `guard` is compiled once for
//! each framework. `layer::service::erased` implements it for Tower, and `layer::frameworks::actix` for actix-web.

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, response};
use http_body::Body as HttpBody;
use tower::BoxError;

use crate::layer::body::{BoxBody, OwnBody};

/// One request's exchange with the inner service.
///
/// The exchange holds one thing at a time. As an [`HttpBody`], it reads the body that it currently holds.
///
/// ```text
/// request's body --start--> service's future --poll_response--> response's body --> take_body or into_stream
/// ```
pub(crate) trait Exchange: HttpBody<Data = Bytes, Error = BoxError> {
    type ServiceError;
    type ResponseBody;

    /// Calls the service, at most once. If the body is `None`, the service gets the original one, which must be unread.
    fn start(self: Pin<&mut Self>, request: Request<Option<OwnBody>>);

    /// Polls the service's future. Once that is ready, the exchange drops it and holds the response's body.
    fn poll_response(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<response::Parts, Self::ServiceError>>;

    /// Drops the body or the future that the exchange holds. The service stays.
    fn clear(self: Pin<&mut Self>);

    /// Takes the response's body, which must be unread.
    fn take_body(self: Pin<&mut Self>) -> Self::ResponseBody;

    /// Drops the service, and returns the rest of the response's body for another task.
    fn into_stream(self: Pin<Box<Self>>) -> BoxBody;
}

/// Calls the service at once, and returns the head of its response. Dropping this future drops the service's future.
pub(crate) fn call<X: Exchange + ?Sized>(
    mut exchange: Pin<&mut X>,
    request: Request<Option<OwnBody>>,
) -> impl Future<Output = Result<response::Parts, X::ServiceError>> {
    exchange.as_mut().start(request);
    let mut exchange = ClearOnDrop(exchange);
    async move {
        let head = poll_fn(|cx| exchange.0.as_mut().poll_response(cx)).await;
        // The exchange now holds the response's body, which the caller needs.
        exchange.keep();
        head
    }
}

/// Clears an exchange when it is dropped.
///
/// The exchange outlives the future that uses it. If a timeout or a panic ends that future, the handler's future or
/// body would stay alive, with any transaction or connection that it holds. This guard drops them before the layer
/// writes the request's result to the store.
pub(crate) struct ClearOnDrop<'a, X: Exchange + ?Sized>(pub(crate) Pin<&'a mut X>);

impl<X: Exchange + ?Sized> ClearOnDrop<'_, X> {
    /// Consumes this guard without clearing the exchange.
    pub(crate) fn keep(self) {
        // The guard holds only a reference, so this leaks nothing.
        mem::forget(self);
    }
}

impl<X: Exchange + ?Sized> Drop for ClearOnDrop<'_, X> {
    fn drop(&mut self) {
        self.0.as_mut().clear();
    }
}
