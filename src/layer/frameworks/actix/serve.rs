//! Passes an actix-web request through `guard`, and converts the response back.

use std::{convert::identity, pin::pin, rc::Rc, sync::Arc};

use actix_web::{
    Error, HttpRequest,
    dev::{ServiceRequest, ServiceResponse},
    error::{ErrorBadRequest, ErrorInternalServerError, InternalError},
};
use http::Response;
use http_body_util::BodyExt;

use super::{
    body::{Download, Upload},
    convert,
    errors::Origin,
    exchange::{ActixExchange, FromHandler, Handler, InnerService, rejection_at_shutdown},
};
use crate::{
    key::Scope,
    layer::{
        body::Body,
        config::shared::Shared,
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
    let mut echo = shared.rules.echo(&head.headers);
    if let Some(rejection) = rejection_at_shutdown(&shared, entry, info) {
        return Ok(request.into_response(convert::to_actix(echo.add_to(rejection))));
    }
    let upload = Upload::take(&mut request);
    match caller(&shared, request.request(), entry).await {
        Ok(None) => {}
        Ok(Some(scope)) => drop(head.extensions.insert(CallerScope(scope))),
        Err(error) => {
            observe::set_outcome(observe::Outcome::Refused(Rejection::UnknownCaller.name()));
            discard(&head, pin!(upload), shared.rules.request_limit).await;
            let mut rejection = request.error_response(error);
            convert::insert_headers(rejection.response_mut(), echo.add_to(Response::new(())).headers());
            // Another idempotency layer around this one must not store it.
            rejection.response_mut().extensions_mut().insert(Outcome::NothingDone);
            return Ok(rejection);
        }
    }
    // A run timeout drops the request with its handler. Keep a spare, because outer middleware only sees a response
    // that has a request.
    let spare = shared.engine.policy.run_timeout.map(|_| request.head().clone());
    let handler =
        Handler { shared: &shared, inner: &*inner, entry, request: Some(request).into(), result: None.into() };
    let exchange = Box::pin(ActixExchange::new(&handler, upload));
    let response = guard(Arc::clone(&shared), exchange, head, entry, must_finish).await?;
    let mut response = echo.add_to(response.map(|content| Body::new(content, identity)));
    let origin = Origin::take(response.headers_mut());
    let is_from_handler = response.extensions().get::<FromHandler>().is_some();
    let is_formatted = response.extensions().get::<Formatted>().is_some();
    let request = match handler.result.take() {
        Some(Ok(original)) if is_from_handler => {
            let (request, original) = original.into_parts();
            return Ok(ServiceResponse::new(request, convert::overwrite(original, response.map(Download))));
        }
        Some(Err(error)) if is_from_handler && !is_formatted => return Err(error),
        Some(Ok(replaced)) => Some(replaced.into_parts().0),
        Some(Err(_)) | None => {
            handler.request.take().or_else(|| spare.map(convert::stand_in)).map(|request| request.into_parts().0)
        }
    };
    let response = match origin {
        Some(origin) => {
            let (head, body) = response.into_parts();
            let data = body.collect().await.map_err(ErrorInternalServerError)?.to_bytes();
            origin.replay(Response::from_parts(head, data))?
        }
        None => convert::to_actix(response.map(Download)),
    };
    match request {
        Some(request) => Ok(ServiceResponse::new(request, response)),
        // This replaces an `Err` of the inner service, which has dropped the request.
        None => Err(InternalError::from_response(response.status(), response).into()),
    }
}

/// Returns what a scope function for actix-web says about a request, or the application's rejection.
async fn caller(shared: &Shared, request: &HttpRequest, entry: Entry) -> Result<Option<Scope>, Error> {
    match &shared.rules.scope {
        // This function checks no permission, and a request without a key needs no scope.
        Some(ScopeSource::ActixRequest(_)) if entry == Entry::Checked => Ok(None),
        Some(ScopeSource::ActixRequest(scope)) => Ok((scope.0)(request)),
        Some(ScopeSource::ActixExtractor(scope)) => (scope.0)(request).await.map(Some),
        _ => Ok(None),
    }
}
