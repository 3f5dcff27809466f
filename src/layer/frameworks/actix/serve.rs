//! Passes an actix-web request through `guard`, and converts the response back.
//!
//! `guard` deduplicates a request for any framework. It either calls the handler, or responds itself: with the stored
//! response of an earlier request, called a *replay*, or with a rejection. It works with the types of `http` 1, so it
//! gets a copy of the request's head. Meanwhile, actix-web's own request stays in a [`HandlerCall`].
//!
//! Before it calls `guard`, this module does what is specific to actix-web. It rejects the request if `actix_shutdown`
//! has been called. And it runs the user's *scope* function, which identifies the caller, if that needs an
//! `HttpRequest`.

use std::{convert::identity, pin::pin, rc::Rc, sync::Arc};

use actix_web::{
    Error, HttpRequest,
    dev::{ServiceRequest, ServiceResponse},
    error::{ErrorBadRequest, ErrorInternalServerError, InternalError},
};
use http::Response;
use http_body_util::BodyExt;

use super::{
    body::{Download, SendBody, Upload},
    convert,
    errors::ErrorOrigin,
    exchange::ActixExchange,
    handler_call::{FromHandler, HandlerCall, InnerService, reject_if_stopping},
};
use crate::{
    key::Scope,
    layer::{
        body::Body,
        config::{rules::KeyEcho, shared::Shared},
        guard::{entry::Entry, guard},
        outcome::Outcome,
        request::{
            scope::{CallerScope, ScopeSource},
            upload::discard,
        },
        response::{extractors::Formatted, rejection::RequestInfo},
    },
    observe,
    reject::Rejection,
    task::MustFinish,
};

/// Handles a request that does not bypass the layer.
pub(super) async fn serve(
    shared: Arc<Shared>,
    inner: Rc<dyn InnerService>,
    mut request: ServiceRequest,
    entry: Entry,
    must_finish: MustFinish,
) -> Result<ServiceResponse, Error> {
    let mut head = match convert::request_head(request.request()) {
        Ok(head) => head,
        Err(error) => return Ok(request.error_response(ErrorBadRequest(error))),
    };
    let info = RequestInfo::of(&shared.rules, &head.method, &head.headers);
    // One protocol requires each response to repeat two headers of its request. For all others, `echo` adds nothing.
    let mut echo = shared.rules.echo(&head.headers);

    if let Some(rejection) = reject_if_stopping(&shared, entry, info) {
        let rejection = convert::to_actix(echo.add_to(rejection));
        return Ok(request.into_response(rejection));
    }

    let upload = Upload::take(&mut request);
    match find_scope(&shared, request.request(), entry).await {
        Ok(Some(scope)) => {
            head.extensions.insert(CallerScope(scope));
        }
        Ok(None) => {}
        Err(error) => {
            observe::set_outcome(observe::Outcome::Refused(Rejection::UnknownCaller.name()));
            discard(&head, pin!(upload), shared.rules.request_limit).await;
            return Ok(reject_caller(request, error, &mut echo));
        }
    }

    let handler = HandlerCall::new(&shared, &*inner, entry, request);
    let exchange = Box::pin(ActixExchange::new(&handler, upload));
    let response = guard(Arc::clone(&shared), exchange, head, entry, must_finish).await?;

    // The inner service's body stays a `SendBody`, so its type does not have to be restored.
    let response = response.map(|content| Body::new(content, identity));
    into_service_response(echo.add_to(response), &handler).await
}

/// Calls the layer's scope function if it takes an actix-web request. `guard` calls every other kind.
///
/// Fails with the application's own error if its extractor rejects the caller.
async fn find_scope(shared: &Shared, request: &HttpRequest, entry: Entry) -> Result<Option<Scope>, Error> {
    match &shared.rules.scope {
        Some(ScopeSource::ActixRequest(function)) => match entry {
            Entry::Guarded => Ok((function.0)(request)),
            // A request without a key needs no scope, and this kind of function checks no permission.
            Entry::CheckOnly => Ok(None),
        },
        Some(ScopeSource::ActixExtractor(extract)) => (extract.0)(request).await.map(Some),
        Some(ScopeSource::Head(_) | ScopeSource::Async(_)) | None => Ok(None),
    }
}

/// Responds with the error with which the scope's extractor has rejected a caller.
fn reject_caller(request: ServiceRequest, error: Error, echo: &mut KeyEcho) -> ServiceResponse {
    let mut rejection = request.error_response(error);

    // `KeyEcho` can only add its headers to a response of `http` 1.
    let echoed = echo.add_to(Response::new(()));
    convert::insert_headers(rejection.response_mut(), echoed.headers());

    // The handler has not run, so an outer idempotency layer must not store this rejection, whatever its status is.
    rejection.response_mut().extensions_mut().insert(Outcome::NothingDone);
    rejection
}

/// Converts the response of `guard` to the result that outer middleware gets.
async fn into_service_response(
    mut response: Response<Body<SendBody>>,
    handler: &HandlerCall<'_>,
) -> Result<ServiceResponse, Error> {
    // A response that was made from an actix-web error has an internal header, which is stored with it. That header is
    // removed first, because no client may receive it.
    let error_origin = ErrorOrigin::take(response.headers_mut());
    let is_from_handler = response.extensions().get::<FromHandler>().is_some();
    let is_formatted = response.extensions().get::<Formatted>().is_some();

    // A `ServiceResponse` needs actix-web's request. Where that is now depends on what the inner service has done.
    let request = match handler.take_result() {
        // The original response is reused, because outer middleware may inspect its error and its extensions.
        Some(Ok(original)) if is_from_handler => {
            let (request, original) = original.into_parts();
            let response = convert::overwrite(original, response.map(Download));
            return Ok(ServiceResponse::new(request, response));
        }
        // An `Err` of inner middleware is passed on, unless `rejection_response` has given it another format.
        Some(Err(error)) if is_from_handler && !is_formatted => return Err(error),
        // The handler has responded, but the layer sends its own response instead.
        Some(Ok(replaced)) => {
            let (request, _) = replaced.into_parts();
            Some(request)
        }
        // The inner service was not called, was stopped, or has returned an `Err` that the layer has replaced.
        Some(Err(_)) | None => handler.take_request(),
    };

    let response = match error_origin {
        // The response stands for an error, so outer middleware has to see an error too.
        Some(origin) => {
            let (head, body) = response.into_parts();
            let data = body.collect().await.map_err(ErrorInternalServerError)?.to_bytes();
            origin.replay(Response::from_parts(head, data))?
        }
        None => convert::to_actix(response.map(Download)),
    };

    match request {
        Some(request) => Ok(ServiceResponse::new(request, response)),
        // Inner middleware has returned an `Err`, and dropped the request. Only an error can carry a response without
        // its request.
        None => Err(InternalError::from_response(response.status(), response).into()),
    }
}
