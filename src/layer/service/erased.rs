//! Erases the service and body types, so `guard` is compiled only once, in this crate.
//!
//! Apart from the service, its future and `Body`, an application compiles only this file again for each of its service
//! types.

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

/// The exchange with any Tower service.
pub(super) type BoxExchange = Pin<Box<dyn Exchange<ServiceError = Erased, ResponseBody = Erased> + Send>>;

/// An error or an unread response body on its way through `guard`, back to the future that knows its type.
pub(super) struct Erased(Box<dyn Any + Send>);

impl Erased {
    pub(super) fn restore<T: 'static>(self) -> T {
        *self.0.downcast().expect("a service and its future have the same types of error and body")
    }
}

pin_project! {
    /// The exchange with a service of type `S`. All its stages share one allocation.
    pub(super) struct ServiceExchange<S, F, B, R> {
        #[pin]
        request: BodySlot<B>,
        #[pin]
        future: Option<F>,
        #[pin]
        response: BodySlot<R>,
        service: Option<S>,
    }
}

impl<S, F, B, R> ServiceExchange<S, F, B, R> {
    /// The service must be ready.
    pub(super) fn new(service: S, body: B) -> Self {
        Self { request: BodySlot::new(Some(body)), future: None, response: BodySlot::new(None), service: Some(service) }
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
        let (head, body) = request.into_parts();
        let body = match body {
            Some(body) => Body::own(body),
            None => Body::passed(this.request.take()),
        };
        let service = this.service.as_mut().expect("only `into_stream` drops the service");
        this.future.set(Some(service.call(Request::from_parts(head, body))));
    }

    fn poll_response(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<response::Parts, Erased>> {
        let mut this = self.project();
        let result = ready!(this.future.as_mut().as_pin_mut().expect("the service has been called").poll(cx));
        this.future.set(None);
        Poll::Ready(match result {
            Ok(response) => {
                let (head, body) = response.into_parts();
                this.response.set(BodySlot::new(Some(body)));
                Ok(head)
            }
            Err(error) => Err(Erased(Box::new(error))),
        })
    }

    fn clear(self: Pin<&mut Self>) {
        let mut this = self.project();
        this.request.set(BodySlot::new(None));
        this.future.set(None);
        this.response.set(BodySlot::new(None));
    }

    fn take_body(self: Pin<&mut Self>) -> Erased {
        Erased(Box::new(self.project().response.take()))
    }

    fn into_stream(mut self: Pin<Box<Self>>) -> BoxBody {
        *self.as_mut().project().service = None;
        self
    }
}

impl<S, F, B, R> HttpBody for ServiceExchange<S, F, B, R>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>>,
    R: HttpBody<Data = Bytes, Error: Into<BoxError>>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.project();
        if this.response.get().is_some() { this.response.poll_frame(cx) } else { this.request.poll_frame(cx) }
    }

    fn is_end_stream(&self) -> bool {
        match self.response.get() {
            Some(body) => body.is_end_stream(),
            None => self.request.get().is_none_or(B::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.response.get() {
            Some(body) => body.size_hint(),
            None => self.request.get().map(B::size_hint).unwrap_or_default(),
        }
    }
}

pin_project! {
    /// Holds a body, and pins it only when it is first polled. So an unread body can still be passed on by value.
    struct BodySlot<B> {
        unread: Option<B>,
        #[pin]
        pinned: Option<B>,
    }
}

impl<B> BodySlot<B> {
    fn new(body: Option<B>) -> Self {
        Self { unread: body, pinned: None }
    }

    fn get(&self) -> Option<&B> {
        self.unread.as_ref().or(self.pinned.as_ref())
    }

    fn take(self: Pin<&mut Self>) -> B {
        self.project().unread.take().expect("only an unread body is passed on")
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>>> BodySlot<B> {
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
