//! Calls the inner actix-web service for `guard`, the function that deduplicates a request in any framework.
//!
//! `guard` sees only copies of the request and the response, in the types of `http` 1. But the handler and outer
//! middleware need actix-web's originals, with their extensions and errors. A [`HandlerCall`] keeps those originals:
//!
//! 1. `serve` creates it with the original request, and starts `guard`.
//! 2. If the handler has to run, [`HandlerCall::call`] passes that request on. It keeps the original response, and
//!    gives `guard` a copy. If `guard` responds from the store or rejects the request, this is skipped.
//! 3. When `guard` has returned, `serve` takes back the original response, or else the request.
//!
//! `serve` and `guard` share the value by reference, so its fields are `Cell`s.

use std::{cell::Cell, sync::atomic::Ordering};

use actix_web::{
    Error, HttpMessage, HttpRequest, HttpResponse,
    body::MessageBody,
    dev::{RequestHead, Service, ServiceRequest, ServiceResponse},
    http::header::HeaderName,
};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use http::{HeaderMap, Method, Request, Response};
use http_body::Body as HttpBody;

use super::{
    body::{SendBody, Upload, into_payload},
    convert,
    errors::{ConvertedError, ErrorOrigin, convert_error},
};
use crate::{
    layer::{
        body::Body,
        config::shared::Shared,
        framing::ACCEPTED_ENCODINGS,
        guard::entry::Entry,
        outcome::Outcome,
        response::rejection::{OtherRun, RequestInfo},
    },
    observe,
    reject::Rejection,
    run::Attempt,
};

/// One call of the inner service, and the values of actix-web that `guard` cannot carry.
pub(super) struct HandlerCall<'a> {
    shared: &'a Shared,
    inner: &'a dyn InnerService,
    entry: Entry,
    /// The request, until the inner service takes it. It is never cloned, because the router panics if a clone exists.
    request: Cell<Option<ServiceRequest>>,
    /// The handler's response without its body, or the error of inner middleware. It is `None` until the inner service
    /// has returned.
    result: Cell<Option<Result<ServiceResponse<()>, Error>>>,
    /// A copy of the request's head, if the layer has a run timeout.
    spare_head: Cell<Option<RequestHead>>,
}

/// A response extension that marks the inner service's response. A replay or a rejection of the layer lacks it.
#[derive(Clone)]
pub(super) struct FromHandler;

impl<'a> HandlerCall<'a> {
    pub(super) fn new(shared: &'a Shared, inner: &'a dyn InnerService, entry: Entry, request: ServiceRequest) -> Self {
        // With the option `run_timeout`, the layer may drop the handler, and the request with it. But a response can
        // only be passed to outer middleware together with a request. So keep what is needed to build another.
        let has_run_timeout = shared.engine.policy.run_timeout.is_some();
        let spare_head = if has_run_timeout { Some(request.head().clone()) } else { None };

        Self {
            shared,
            inner,
            entry,
            request: Cell::new(Some(request)),
            result: Cell::new(None),
            spare_head: Cell::new(spare_head),
        }
    }

    /// Calls the inner service for the request that `guard` has passed on, and returns the response for `guard`.
    pub(super) async fn call(&self, from_guard: Request<Body<Upload>>) -> Result<Response<SendBody>, Error> {
        // `serve` has checked this too, but a shutdown may have begun while the request was uploading or waiting.
        let info = RequestInfo::of(&self.shared.rules, from_guard.method(), from_guard.headers());
        if let Some(rejection) = reject_if_stopping(self.shared, self.entry, info) {
            return Ok(rejection.map(SendBody::new));
        }

        let is_head = from_guard.method() == Method::HEAD;
        let request = self.prepare_request(from_guard);
        let mut response = match self.inner.respond(request).await {
            Ok(response) => self.keep_response(response),
            Err(error) => self.keep_error(error)?,
        };

        // In a response to HEAD, `Content-Length` describes the body of a GET.
        if !is_head && let Some(size) = response.body().size_hint().exact() {
            convert::correct_length(&mut response, size);
        }
        response.extensions_mut().insert(FromHandler);
        Ok(response)
    }

    /// Takes actix-web's request, and gives it the body, the [`Attempt`] and the changed headers of `guard`'s copy.
    fn prepare_request(&self, mut from_guard: Request<Body<Upload>>) -> ServiceRequest {
        let mut request = self.request.take().expect("`guard` calls the handler at most once");

        if let Some(mut attempt) = from_guard.extensions_mut().remove::<Attempt>() {
            // At the end of a streamed response, a resumable layer waits until all clones of the `Attempt` are dropped.
            // But actix-web keeps the request, and so this clone, until the response has been sent. Parking excludes
            // this clone from that wait.
            attempt.park();
            request.extensions_mut().insert(attempt);
            copy_accepted_encodings(from_guard.headers(), &mut request);
        }

        request.set_payload(into_payload(from_guard.into_body()));
        request
    }

    /// Keeps the head of the handler's response for outer middleware, and returns a copy with the body for `guard`.
    fn keep_response(&self, original: ServiceResponse<SendBody>) -> Response<SendBody> {
        let (request, original) = original.into_parts();
        let (head, body) = HttpResponse::into_parts(original);

        let mut response = convert::from_actix(&head, body);
        // The mark is stored with the response, so that outer middleware sees an error for a retry too.
        if head.error().is_some() {
            ErrorOrigin::Response.mark(response.headers_mut());
        }

        self.result.set(Some(Ok(ServiceResponse::new(request, head))));
        response
    }

    /// Keeps an `Err` of inner middleware for outer middleware, and returns that error's response for `guard`.
    ///
    /// Fails with the error if its response cannot be stored or trusted. The request then counts as interrupted.
    fn keep_error(&self, error: Error) -> Result<Response<SendBody>, Error> {
        let ConvertedError { response, error } = convert_error(error)?;
        self.result.set(Some(Err(error)));
        Ok(response.map(SendBody::Whole))
    }

    /// Takes what the inner service has returned. Returns `None` if the service was not called, or was stopped.
    pub(super) fn take_result(&self) -> Option<Result<ServiceResponse<()>, Error>> {
        self.result.take()
    }

    /// Takes the request if the inner service was not called. Otherwise builds a request from the spare head, if any.
    pub(super) fn take_request(&self) -> Option<HttpRequest> {
        let request = match self.request.take() {
            Some(request) => request,
            None => convert::request_from_head(self.spare_head.take()?),
        };
        let (request, _payload) = request.into_parts();
        Some(request)
    }
}

/// Rejects a request that may have a key if its worker is about to stop, which would interrupt the handler halfway.
/// Returns `None` for any other request.
pub(super) fn reject_if_stopping(shared: &Shared, entry: Entry, info: RequestInfo) -> Option<Response<Bytes>> {
    let may_start_run = entry == Entry::Guarded;
    if !may_start_run || !shared.is_stopping.load(Ordering::SeqCst) {
        return None;
    }

    observe::set_outcome(observe::Outcome::Refused(Rejection::TooManyRuns.name()));
    let mut response = shared.rejection_response(&Rejection::TooManyRuns, info, OtherRun::default());
    // If the key is already reserved in the store, this frees it, so the retry can run on another instance.
    response.extensions_mut().insert(Outcome::NothingDone);
    Some(response)
}

/// Copies `Accept-Encoding` and its gRPC equivalents, which `guard` has changed so that the response is not compressed.
///
/// Changing a request panics if it has a clone, and actix-web cannot say whether it has one. Before the router is done,
/// no clone can exist, because the router changes the request too. Afterwards, middleware may keep one. So a request
/// that has already been routed keeps its headers.
fn copy_accepted_encodings(from_guard: &HeaderMap, request: &mut ServiceRequest) {
    let has_encodings = ACCEPTED_ENCODINGS.into_iter().any(|name| from_guard.contains_key(name));
    if !has_encodings || !awaits_router(request) {
        return;
    }

    for name in ACCEPTED_ENCODINGS {
        if let Some(value) = from_guard.get(name)
            && let Ok(value) = value.as_bytes().try_into()
        {
            request.headers_mut().insert(HeaderName::from_static(name), value);
        }
    }
}

/// Returns whether the router still has to match a part of the request's path.
fn awaits_router(request: &ServiceRequest) -> bool {
    // The router leaves the path of a default service unprocessed, so the path also has to belong to a resource.
    let has_unprocessed_path = !request.match_info().unprocessed().is_empty();
    has_unprocessed_path && request.resource_map().has_resource(request.path())
}

/// An inner service whose type is erased, so that applications do not compile `serve` and `guard` for each service.
pub(super) trait InnerService {
    /// Calls the service, and wraps the body of its response in a [`SendBody`].
    fn respond(&self, request: ServiceRequest) -> LocalBoxFuture<'_, Result<ServiceResponse<SendBody>, Error>>;
}

impl<Inner, B> InnerService for Inner
where
    Inner: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error>,
    B: MessageBody + 'static,
{
    fn respond(&self, request: ServiceRequest) -> LocalBoxFuture<'_, Result<ServiceResponse<SendBody>, Error>> {
        Box::pin(async move {
            let response = self.call(request).await?;
            Ok(response.map_body(|_, body| SendBody::new(body)))
        })
    }
}
