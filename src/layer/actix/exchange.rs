//! Takes one request of actix-web through `guard`, and its response back.

use std::{
    cell::Cell,
    pin::pin,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use actix_web::{
    Error, HttpMessage, HttpResponse,
    body::MessageBody,
    dev::{Service, ServiceRequest, ServiceResponse},
    error::{ErrorBadRequest, InternalError},
};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use http::{Request, Response};

use super::{
    body::{Download, Produced, Upload, payload},
    convert,
};
use crate::{
    layer::{body::Body, config::Shared, guard::guard, outcome::Outcome, scope::Caller, upload::discard},
    observe,
    reject::Rejection,
    run::Attempt,
    task::MustFinish,
};

/// The inner service of actix-web, as the Tower service that `guard` calls at most once.
struct Handler<'a, Inner> {
    shared: &'a Shared,
    inner: &'a Inner,
    /// The request until the handler takes it. It is never cloned, because the router panics if a clone exists.
    request: Cell<Option<ServiceRequest>>,
    /// The handler's response without its body. Outer middleware needs its extensions and its error.
    response: Cell<Option<ServiceResponse<()>>>,
}

/// Marks the handler's response, as opposed to a replay or refusal that has replaced it.
#[derive(Clone)]
struct FromHandler;

/// Handles a request that has a key or needs one.
pub(super) async fn exchange<Inner, B>(
    shared: Arc<Shared>,
    inner: Rc<Inner>,
    mut request: ServiceRequest,
    must_finish: MustFinish,
) -> Result<ServiceResponse, Error>
where
    Inner: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error>,
    B: MessageBody + 'static,
{
    if let Some(refusal) = refusal_at_shutdown(&shared) {
        return Ok(request.into_response(convert::to_actix(refusal)));
    }
    let mut head = convert::request_head(request.request()).map_err(ErrorBadRequest)?;
    let mut echo = shared.config.preset.echo(&head.headers);
    let upload = Upload::take(&mut request);
    match shared.actix_caller(request.request()).await {
        Ok(None) => {}
        Ok(Some(scope)) => drop(head.extensions.insert(Caller(scope))),
        Err(error) => {
            observe::set_outcome(observe::Outcome::Refused(Rejection::UnknownCaller.name()));
            discard(&head, pin!(upload), shared.config.request_limit).await;
            let mut refusal = request.error_response(error);
            // Another idempotency layer around this one must not store it.
            refusal.response_mut().extensions_mut().insert(Outcome::NothingDone);
            return Ok(refusal);
        }
    }
    let handler = Handler { shared: &shared, inner: &*inner, request: Some(request).into(), response: None.into() };
    let response = guard(Arc::clone(&shared), &handler, Box::new(head), upload, must_finish).await?;
    let response = echo.add_to(response).map(Download);
    match (handler.request.take(), handler.response.take()) {
        (Some(request), _) => Ok(request.into_response(convert::to_actix(response))),
        (_, Some(original)) if response.extensions().get::<FromHandler>().is_some() => {
            let (request, original) = original.into_parts();
            Ok(ServiceResponse::new(request, convert::overwrite(original, response)))
        }
        (_, Some(replaced)) => Ok(replaced.into_response(convert::to_actix(response))),
        // The request was dropped with its handler, and only an error can do without one.
        (None, None) => {
            Err(InternalError::from_response(Rejection::TimedOut.title(), convert::to_actix(response)).into())
        }
    }
}

fn refusal_at_shutdown(shared: &Shared) -> Option<Response<Bytes>> {
    shared.is_stopping.load(Ordering::SeqCst).then(|| {
        observe::set_outcome(observe::Outcome::Refused(Rejection::TooManyRuns.name()));
        let mut response = shared.config.refuse(&Rejection::TooManyRuns, None);
        response.extensions_mut().insert(Outcome::NothingDone);
        response
    })
}

impl<'a, Inner, B> tower::Service<Request<Body<Upload>>> for &'a Handler<'a, Inner>
where
    Inner: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error>,
    B: MessageBody + 'static,
{
    type Response = Response<Produced>;
    type Error = Error;
    type Future = LocalBoxFuture<'a, Result<Self::Response, Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut guarded: Request<Body<Upload>>) -> Self::Future {
        let handler = *self;
        Box::pin(async move {
            // The drain may have ended while this request was uploading or waiting.
            if let Some(refusal) = refusal_at_shutdown(handler.shared) {
                return Ok(refusal.map(Produced::new));
            }
            let mut request = handler.request.take().expect("`guard` calls the handler at most once");
            if let Some(attempt) = guarded.extensions_mut().remove::<Attempt>() {
                request.extensions_mut().insert(attempt);
            }
            request.set_payload(payload(guarded.into_body()));
            let (request, response) = handler.inner.call(request).await?.into_parts();
            let (head, body) = HttpResponse::into_parts(response);
            let mut response = convert::from_actix(&head, Produced::new(body));
            response.extensions_mut().insert(FromHandler);
            handler.response.set(Some(ServiceResponse::new(request, head)));
            Ok(response)
        })
    }
}
