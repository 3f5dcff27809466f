//! Stores an actix-web error for retries, and turns it back into an error when a retry arrives.
//!
//! Outer middleware may treat errors specially, for example to hide their messages from clients. But the store can only
//! keep a response. If a retry got that as an ordinary response, the middleware would let the message through.
//!
//! So `handler_call` marks an error's response with its [`ErrorOrigin`], in a header that is stored too. When that
//! response is sent again as a *replay*, `serve` finds the mark, and reports an error in the same way as the original.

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

/// The internal header that holds the [`ErrorOrigin`] of a stored response. This middleware sends it to no client.
///
/// The header's name and values are stored data, so they must not change.
static ORIGIN_HEADER: HeaderName = HeaderName::from_static("idempotent-error");

/// How the inner service has reported an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorOrigin {
    /// The error was attached to a response, as the errors of handlers and extractors are.
    Response,
    /// The service has returned `Err`, as middleware can.
    Service,
}

impl ErrorOrigin {
    /// Marks a response as that of an error with this origin.
    pub(super) fn mark(self, headers: &mut HeaderMap) {
        let value = match self {
            Self::Response => "response",
            Self::Service => "service",
        };
        headers.insert(&ORIGIN_HEADER, HeaderValue::from_static(value));
    }

    /// Removes the mark from a response, and returns its origin. Returns `None` if the response has no mark.
    pub(super) fn take(headers: &mut HeaderMap) -> Option<Self> {
        let value = headers.remove(&ORIGIN_HEADER)?;
        Some(if value == "service" { Self::Service } else { Self::Response })
    }

    /// Reports a stored response as an error, in the same way as the inner service reported the original.
    pub(super) fn replay(self, response: Response<Bytes>) -> Result<HttpResponse, Error> {
        let error = Replayed(response);
        match self {
            Self::Response => Ok(HttpResponse::from_error(error)),
            Self::Service => Err(error.into()),
        }
    }
}

/// An `Err` of inner middleware, together with the response that actix-web will send for it.
pub(super) struct ConvertedError {
    /// The response, which the layer classifies and stores like any other.
    pub(super) response: Response<Bytes>,
    /// The error, which outer middleware gets.
    pub(super) error: Error,
}

/// Creates the response for an `Err` of inner middleware.
///
/// Fails with the error if that response cannot be used, because its body is a stream or its status is misleading. The
/// layer then stores no response, and treats the request as interrupted.
pub(super) fn convert_error(error: Error) -> Result<ConvertedError, Error> {
    let (head, body) = error.error_response().into_parts();
    let data = match body.try_into_bytes() {
        Ok(data) => data,
        Err(stream) => return Err(restore_response(error, head.set_body(stream))),
    };

    let mut response = from_actix(&head, data.clone());
    ErrorOrigin::Service.mark(response.headers_mut());
    let error = restore_response(error, head.set_body(BoxBody::new(data)));

    if has_misleading_status(&response) {
        return Err(error);
    }
    Ok(ConvertedError { response, error })
}

/// Returns whether the layer would draw a wrong conclusion from the status of an error's response.
fn has_misleading_status(response: &Response<Bytes>) -> bool {
    let status = response.status();
    // A redirect to a login page would count as a success, and commit the handler's database transaction.
    if status < http::StatusCode::BAD_REQUEST {
        return true;
    }

    // The layer takes a 503 to mean that nothing was done, and lets a retry run like a new request. But timeouts use
    // that status too, after the handler may have acted. Only an explicit `Outcome` settles the question.
    let has_outcome = response.extensions().get::<Outcome>().is_some();
    status == http::StatusCode::SERVICE_UNAVAILABLE && !has_outcome
}

/// Returns an error whose response is `taken`, which the caller has got from `error`.
///
/// Most errors create their response anew for each call. They are returned unchanged, because outer middleware may
/// inspect their type. But `InternalError::from_response` yields its response only once, and an empty 500 after that,
/// so such an error is wrapped in a new one.
fn restore_response(error: Error, taken: HttpResponse) -> Error {
    let still_has_response = look_alike(&error.error_response(), &taken);
    if still_has_response { error } else { InternalError::from_response(error, taken).into() }
}

/// Returns whether two responses have the same status, number of headers and size.
fn look_alike(first: &HttpResponse, second: &HttpResponse) -> bool {
    first.status() == second.status()
        && first.headers().len() == second.headers().len()
        && first.body().size() == second.body().size()
}

/// An error that stands in for the original in a replay, because only the original's response was stored.
struct Replayed(Response<Bytes>);

impl ResponseError for Replayed {
    fn status_code(&self) -> StatusCode {
        status_to_actix(self.0.status())
    }

    fn error_response(&self) -> HttpResponse {
        to_actix(self.0.clone())
    }
}

/// Writes the body if it is plain text, because actix-web sends the message of an error in that form by default. Any
/// other body is left out, because the messages of errors are logged.
impl fmt::Display for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(response) = self;
        let media_type = response.headers().get(CONTENT_TYPE);
        let is_plain_text = media_type.is_some_and(|media_type| media_type.as_bytes().starts_with(b"text/plain"));

        if is_plain_text { String::from_utf8_lossy(response.body()).fmt(f) } else { response.status().fmt(f) }
    }
}

impl fmt::Debug for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replayed").field(&self.0.status()).finish()
    }
}
