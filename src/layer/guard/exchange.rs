//! [`Exchange`], the interface through which `guard` reads the request's body and calls the inner service.
//!
//! The trait hides the application's types of service, future and body, so `guard` is compiled once for each framework
//! instead of once for each route. `layer::service::erased` implements it for Tower, and `layer::frameworks::actix` for
//! actix-web.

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
/// The exchange holds the request's body, then the service's future, and then the response's body. As an [`HttpBody`],
/// it reads the body that it currently holds.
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

/// Clears an exchange when it is dropped, so that a timeout or a panic drops the service's future or the body before
/// the run ends.
pub(crate) struct ClearOnDrop<'a, X: Exchange + ?Sized>(pub(crate) Pin<&'a mut X>);

impl<X: Exchange + ?Sized> ClearOnDrop<'_, X> {
    /// Consumes this guard without clearing the exchange.
    pub(crate) fn keep(self) {
        mem::forget(self);
    }
}

impl<X: Exchange + ?Sized> Drop for ClearOnDrop<'_, X> {
    fn drop(&mut self) {
        self.0.as_mut().clear();
    }
}
