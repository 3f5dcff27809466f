//! Hides the types of the inner service and its bodies from `guard`, the function that deduplicates a request.
//!
//! `guard` is large. If it were generic, an application would compile it again for each of its service types. So the
//! Tower service wraps each request's body and the inner service in a [`ServiceExchange`], which `guard` uses as a
//! `dyn Exchange`. This thin adapter is compiled for each service type instead.
//!
//! The inner service's error and an unread response body have to pass through `guard` too. They travel as [`Erased`]
//! values, and the service's future, which knows their types, downcasts them again.

use std::{
    any::Any,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{Request, Response, response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use pin_project_lite::pin_project;
use tower::{BoxError, Service};

use crate::layer::{
    body::{Body, BoxBody, OwnBody},
    guard::exchange::Exchange,
};

/// One request's exchange with a Tower service of any type.
pub(super) type BoxExchange = Pin<Box<dyn Exchange<ServiceError = Erased, ResponseBody = Erased> + Send>>;

/// An error or an unread response body on its way through `guard`, back to the future that knows its type.
pub(super) struct Erased(Box<dyn Any + Send>);

impl Erased {
    /// Returns the value that was erased. `T` must be its original type.
    pub(super) fn restore<T: 'static>(self) -> T {
        *self.0.downcast().expect("a service and its future have the same types of error and body")
    }
}

pin_project! {
    /// One request's exchange with a service of type `S`.
    ///
    /// The exchange holds the request's body `B`, then the service's future `F`, and then the response's body `R`. All
    /// three stages share one allocation.
    pub(super) struct ServiceExchange<S, F, B, R> {
        #[pin]
        request_body: BodySlot<B>,
        #[pin]
        future: Option<F>,
        #[pin]
        response_body: BodySlot<R>,
        // `None` once the exchange has become a stream.
        service: Option<S>,
    }
}

impl<S, F, B, R> ServiceExchange<S, F, B, R> {
    /// Creates the exchange for a request with this body. The service must be ready, because it is not polled again.
    pub(super) fn new(service: S, body: B) -> Self {
        Self {
            request_body: BodySlot::new(body),
            future: None,
            response_body: BodySlot::empty(),
            service: Some(service),
        }
    }
}

impl<S, F, B, R> Exchange for ServiceExchange<S, F, B, R>
where
    S: Service<Request<Body<B>>, Response = Response<R>, Future = F, Error: Send + 'static> + Send + 'static,
    F: Future<Output = Result<Response<R>, S::Error>> + Send + 'static,
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    R: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type ServiceError = Erased;
    type ResponseBody = Erased;

    fn start(self: Pin<&mut Self>, request: Request<Option<OwnBody>>) {
        let mut this = self.project();
        let (head, buffered_body) = request.into_parts();
        let body = match buffered_body {
            Some(body) => Body::own(body),
            None => Body::passed(this.request_body.take()),
        };

        let service = this.service.as_mut().expect("only `into_stream` drops the service");
        let future = service.call(Request::from_parts(head, body));
        this.future.set(Some(future));
    }

    fn poll_response(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<response::Parts, Erased>> {
        let mut this = self.project();
        let future = this.future.as_mut().as_pin_mut().expect("the service has been called");
        let result = ready!(future.poll(cx));
        this.future.set(None);

        match result {
            Ok(response) => {
                let (head, body) = response.into_parts();
                this.response_body.set(BodySlot::new(body));
                Poll::Ready(Ok(head))
            }
            Err(error) => Poll::Ready(Err(Erased(Box::new(error)))),
        }
    }

    fn clear(self: Pin<&mut Self>) {
        let mut this = self.project();
        this.request_body.set(BodySlot::empty());
        this.future.set(None);
        this.response_body.set(BodySlot::empty());
    }

    fn take_body(self: Pin<&mut Self>) -> Erased {
        let body = self.project().response_body.take();
        Erased(Box::new(body))
    }

    fn into_stream(mut self: Pin<Box<Self>>) -> BoxBody {
        *self.as_mut().project().service = None;
        self
    }
}

/// Reads the response's body once the service has responded, and the request's body before that.
impl<S, F, B, R> HttpBody for ServiceExchange<S, F, B, R>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>>,
    R: HttpBody<Data = Bytes, Error: Into<BoxError>>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.project();
        if this.response_body.get().is_some() {
            this.response_body.poll_frame(cx)
        } else {
            this.request_body.poll_frame(cx)
        }
    }

    fn is_end_stream(&self) -> bool {
        match self.response_body.get() {
            Some(body) => body.is_end_stream(),
            None => self.request_body.get().is_none_or(B::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.response_body.get() {
            Some(body) => body.size_hint(),
            None => self.request_body.get().map(B::size_hint).unwrap_or_default(),
        }
    }
}

pin_project! {
    /// Holds at most one body, and pins that body only when it is first polled.
    ///
    /// A pinned body can never move again, but the layer has to pass on by value a body that it has not read.
    struct BodySlot<B> {
        unread: Option<B>,
        #[pin]
        pinned: Option<B>,
    }
}

impl<B> BodySlot<B> {
    fn new(body: B) -> Self {
        Self { unread: Some(body), pinned: None }
    }

    fn empty() -> Self {
        Self { unread: None, pinned: None }
    }

    fn get(&self) -> Option<&B> {
        self.unread.as_ref().or(self.pinned.as_ref())
    }

    /// Moves the body out of the slot. The body must not have been polled.
    fn take(self: Pin<&mut Self>) -> B {
        self.project().unread.take().expect("only an unread body is passed on")
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>>> BodySlot<B> {
    /// Polls the body. An empty slot behaves like a body that has ended.
    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut this = self.project();
        if this.unread.is_some() {
            this.pinned.set(this.unread.take());
        }

        match this.pinned.as_pin_mut() {
            Some(body) => body.poll_frame(cx).map_err(Into::into),
            None => Poll::Ready(None),
        }
    }
}

#[cfg(all(test, feature = "memory"))]
mod tests;
