//! `Exchange`, the framework-independent interface through which `guard` calls the inner service.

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
/// It holds the request's body, then the service's future, and then the response's body. As an [`HttpBody`], it reads
/// the body that it currently holds.
pub(crate) trait Exchange: HttpBody<Data = Bytes, Error = BoxError> {
    type ServiceError;
    type ResponseBody;

    /// Calls the service, at most once. A request without a body gets the original one, which must be unread.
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
    let mut future = ClearOnDrop(exchange);
    async move {
        let head = poll_fn(|cx| future.0.as_mut().poll_response(cx)).await;
        future.keep();
        head
    }
}

/// Clears an exchange when dropped, so a timeout or a panic drops its future or body before the run ends.
pub(crate) struct ClearOnDrop<'a, X: Exchange + ?Sized>(pub(crate) Pin<&'a mut X>);

impl<X: Exchange + ?Sized> ClearOnDrop<'_, X> {
    /// Leaves the exchange as it is.
    pub(crate) fn keep(self) {
        mem::forget(self);
    }
}

impl<X: Exchange + ?Sized> Drop for ClearOnDrop<'_, X> {
    fn drop(&mut self) {
        self.0.as_mut().clear();
    }
}
