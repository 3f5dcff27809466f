//! Stores and replays actix-web errors.
//!
//! An error is replayed as an error, so outer middleware that hides error messages also hides them in replays.

use std::fmt;

use actix_web::{
    Error, HttpResponse, ResponseError,
    body::{BoxBody, MessageBody},
    error::InternalError,
    http::StatusCode,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header::CONTENT_TYPE};

use super::convert::{from_actix, status_to_actix, to_actix};
use crate::layer::outcome::Outcome;

/// In a stored response, the [`Origin`] of its error. This middleware sends it to no client.
static ORIGIN: HeaderName = HeaderName::from_static("idempotent-error");

/// How the inner service has reported an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// In a response, as handlers and extractors do.
    Response,
    /// As an `Err`, as middleware can.
    Service,
}

impl Origin {
    pub(super) fn mark(self, headers: &mut HeaderMap) {
        let value = match self {
            Self::Response => "response",
            Self::Service => "service",
        };
        headers.insert(&ORIGIN, HeaderValue::from_static(value));
    }

    /// Removes the mark, and returns what it says.
    pub(super) fn take(headers: &mut HeaderMap) -> Option<Self> {
        headers.remove(&ORIGIN).map(|value| if value == "service" { Self::Service } else { Self::Response })
    }

    /// Returns a replay in the way in which the first response was returned.
    pub(super) fn replay(self, response: Response<Bytes>) -> Result<HttpResponse, Error> {
        match self {
            Self::Response => Ok(HttpResponse::from_error(Replayed(response))),
            Self::Service => Err(Replayed(response).into()),
        }
    }
}

/// Converts an `Err` from inner middleware into the response that actix-web will send, so the layer can classify it
/// like any other. Also returns the error, for outer middleware. Fails if the error has to interrupt the run.
pub(super) fn as_response(error: Error) -> Result<(Response<Bytes>, Error), Error> {
    let (head, body) = error.error_response().into_parts();
    let data = match body.try_into_bytes() {
        Ok(data) => data,
        Err(stream) => return Err(restore(error, head.set_body(stream))),
    };
    let mut response = from_actix(&head, data.clone());
    Origin::Service.mark(response.headers_mut());
    let status = head.status();
    let error = restore(error, head.set_body(BoxBody::new(data)));
    match status {
        // A redirect to a login page would count as a success, and commit the transaction.
        status if status.as_u16() < 400 => Err(error),
        // Timeouts use this status too, so it does not show that the handler did nothing.
        StatusCode::SERVICE_UNAVAILABLE if response.extensions().get::<Outcome>().is_none() => Err(error),
        _ => Ok((response, error)),
    }
}

/// Returns an error that still has this response, because `InternalError::from_response` yields its response only once.
/// Other errors are returned unchanged, because outer middleware may inspect their type.
fn restore(error: Error, taken: HttpResponse) -> Error {
    let shape = |response: &HttpResponse| (response.status(), response.headers().len(), response.body().size());
    if shape(&error.error_response()) == shape(&taken) {
        error
    } else {
        InternalError::from_response(error, taken).into()
    }
}

/// Stands in for an error of which only the response was stored.
struct Replayed(Response<Bytes>);

impl ResponseError for Replayed {
    fn status_code(&self) -> StatusCode {
        status_to_actix(self.0.status())
    }

    fn error_response(&self) -> HttpResponse {
        to_actix(self.0.clone())
    }
}

/// By default the body of an error is its text. Any other body is left out, because texts are logged.
impl fmt::Display for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.headers().get(CONTENT_TYPE) {
            Some(kind) if kind.as_bytes().starts_with(b"text/plain") => String::from_utf8_lossy(self.0.body()).fmt(f),
            _ => self.0.status().fmt(f),
        }
    }
}

impl fmt::Debug for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replayed").field(&self.0.status()).finish()
    }
}
