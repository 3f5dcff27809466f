//! Translates between the status codes of gRPC and those of HTTP, so that the layer needs only one set of rules.

use std::fmt::Write;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header, response};

use crate::{layer::framing::has, reject::Rejection};

static STATUS: HeaderName = HeaderName::from_static("grpc-status");
static MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// The pause that a client with a retry policy makes before its next attempt.
static PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");

const CANCELLED: u16 = 1;
const INVALID_ARGUMENT: u16 = 3;
const DEADLINE_EXCEEDED: u16 = 4;
const NOT_FOUND: u16 = 5;
const ALREADY_EXISTS: u16 = 6;
const PERMISSION_DENIED: u16 = 7;
const RESOURCE_EXHAUSTED: u16 = 8;
const FAILED_PRECONDITION: u16 = 9;
const ABORTED: u16 = 10;
const OUT_OF_RANGE: u16 = 11;
const UNIMPLEMENTED: u16 = 12;
const INTERNAL: u16 = 13;
const UNAVAILABLE: u16 = 14;
const UNAUTHENTICATED: u16 = 16;

/// Returns whether these headers or trailers have a status other than `OK`.
pub(crate) fn is_error(fields: &HeaderMap) -> bool {
    has(fields, &STATUS) && fields[&STATUS] != "0"
}

/// Returns the HTTP status that says what a response says. An error of gRPC is sent with 200. Its code is in the
/// trailers, or in the headers if there is no message.
pub(crate) fn status(head: &response::Parts, trailers: Option<&HeaderMap>) -> StatusCode {
    let error = trailers.into_iter().chain([&head.headers]).find(|fields| is_error(fields));
    let Some(fields) = error.filter(|_| head.status.as_u16() < 400) else { return head.status };
    match fields[&STATUS].to_str().ok().and_then(|code| code.parse().ok()) {
        Some(CANCELLED) => StatusCode::REQUEST_TIMEOUT,
        Some(INVALID_ARGUMENT | OUT_OF_RANGE) => StatusCode::BAD_REQUEST,
        Some(DEADLINE_EXCEEDED) => StatusCode::GATEWAY_TIMEOUT,
        Some(NOT_FOUND) => StatusCode::NOT_FOUND,
        Some(ALREADY_EXISTS | FAILED_PRECONDITION | ABORTED) => StatusCode::CONFLICT,
        Some(PERMISSION_DENIED) => StatusCode::FORBIDDEN,
        Some(RESOURCE_EXHAUSTED) => StatusCode::TOO_MANY_REQUESTS,
        // Servers send it for a method or a compression that they do not know.
        Some(UNIMPLEMENTED) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Some(UNAVAILABLE) => StatusCode::SERVICE_UNAVAILABLE,
        Some(UNAUTHENTICATED) => StatusCode::UNAUTHORIZED,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Turns the response for a rejection into a status.
pub(super) fn refuse(rejection: &Rejection, detail: &str, response: &mut Response<Bytes>) {
    let code = match rejection {
        // Retry policies repeat a call after this code, and seldom after another.
        Rejection::InFlight => UNAVAILABLE,
        _ => code(rejection.status()),
    };
    write(code, &format!("{rejection}. {detail}"), response);
}

/// Turns the refusal of a scope function into a status, unless it is one.
pub(crate) fn refuse_caller(response: &mut Response<Bytes>) {
    let status = response.status();
    if !is_error(response.headers()) {
        write(code(status), &status.to_string(), response);
    }
}

fn code(status: StatusCode) -> u16 {
    match status.as_u16() {
        // Such as a redirect to a login page.
        ..400 | 401 => UNAUTHENTICATED,
        403 => PERMISSION_DENIED,
        404 => NOT_FOUND,
        409 | 412 => FAILED_PRECONDITION,
        413 | 429 => RESOURCE_EXHAUSTED,
        502..=504 => UNAVAILABLE,
        400..500 => INVALID_ARGUMENT,
        _ => INTERNAL,
    }
}

/// Makes a response one without a message, which has its status in the headers.
fn write(code: u16, message: &str, response: &mut Response<Bytes>) {
    *response.status_mut() = StatusCode::OK;
    response.body_mut().clear();
    let headers = response.headers_mut();
    let seconds = headers.remove(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(&STATUS, code.into());
    headers.insert(&MESSAGE, percent_encoded(message));
    if let Some(seconds) = seconds {
        headers.insert(&PUSHBACK, (u64::from(seconds) * 1000).into());
    }
}

fn percent_encoded(message: &str) -> HeaderValue {
    let mut encoded = String::new();
    for byte in message.trim().bytes() {
        if matches!(byte, b' '..=b'~') && byte != b'%' {
            encoded.push(byte.into());
        } else {
            write!(encoded, "%{byte:02X}").expect("a string accepts any text");
        }
    }
    encoded.try_into().expect("it is printable")
}
