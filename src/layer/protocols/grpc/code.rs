//! The status codes of gRPC, and their conversions to and from HTTP statuses and the errors of the Connect protocol.
//!
//! The layer's rules are written for HTTP statuses. [`to_http_status`] lets them decide whether a handler's gRPC error
//! is stored for retries, so changing that mapping changes what is stored. [`from_http_status`] picks the code for one
//! of the layer's own errors. The two serve different purposes, and are not inverses of each other.

use http::StatusCode;
use serde_json::Value;

const OK: u16 = 0;
pub(super) const CANCELLED: u16 = 1;
pub(super) const UNKNOWN: u16 = 2;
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
pub(super) const UNAVAILABLE: u16 = 14;
const UNAUTHENTICATED: u16 = 16;

/// How the Connect protocol represents a gRPC code.
#[derive(Clone, Copy)]
pub(super) struct ConnectError {
    /// The value of `code` in the JSON error.
    pub(super) name: &'static str,
    /// The HTTP status of a unary call that fails with the code.
    pub(super) status: u16,
}

/// The representation of each code in Connect. The index is the gRPC code, so the order must not change.
const CONNECT_ERRORS: [ConnectError; 17] = [
    ConnectError { name: "ok", status: 200 },
    ConnectError { name: "canceled", status: 499 },
    ConnectError { name: "unknown", status: 500 },
    ConnectError { name: "invalid_argument", status: 400 },
    ConnectError { name: "deadline_exceeded", status: 504 },
    ConnectError { name: "not_found", status: 404 },
    ConnectError { name: "already_exists", status: 409 },
    ConnectError { name: "permission_denied", status: 403 },
    ConnectError { name: "resource_exhausted", status: 429 },
    ConnectError { name: "failed_precondition", status: 400 },
    ConnectError { name: "aborted", status: 409 },
    ConnectError { name: "out_of_range", status: 400 },
    ConnectError { name: "unimplemented", status: 501 },
    ConnectError { name: "internal", status: 500 },
    ConnectError { name: "unavailable", status: 503 },
    ConnectError { name: "data_loss", status: 500 },
    ConnectError { name: "unauthenticated", status: 401 },
];

/// Returns the HTTP status by which the layer classifies an error with this code.
pub(super) fn to_http_status(code: u16) -> StatusCode {
    match code {
        CANCELLED => StatusCode::REQUEST_TIMEOUT,
        INVALID_ARGUMENT | OUT_OF_RANGE => StatusCode::BAD_REQUEST,
        DEADLINE_EXCEEDED => StatusCode::GATEWAY_TIMEOUT,
        NOT_FOUND => StatusCode::NOT_FOUND,
        ALREADY_EXISTS | FAILED_PRECONDITION | ABORTED => StatusCode::CONFLICT,
        PERMISSION_DENIED => StatusCode::FORBIDDEN,
        RESOURCE_EXHAUSTED => StatusCode::TOO_MANY_REQUESTS,
        // Servers send this code for a method or a compression that they do not know.
        UNIMPLEMENTED => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        UNAVAILABLE => StatusCode::SERVICE_UNAVAILABLE,
        UNAUTHENTICATED => StatusCode::UNAUTHORIZED,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Returns the code for a rejection with this HTTP status.
pub(super) fn from_http_status(status: StatusCode) -> u16 {
    match status.as_u16() {
        // A scope function may reject a caller without an error status, as with a redirect to a login page.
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

/// Returns how Connect represents a code. A code that gRPC does not define counts as `UNKNOWN`.
pub(super) fn to_connect_error(code: u16) -> ConnectError {
    let unknown = CONNECT_ERRORS[usize::from(UNKNOWN)];
    CONNECT_ERRORS.get(usize::from(code)).copied().unwrap_or(unknown)
}

/// Returns the code of a JSON error of Connect, or `None` if the JSON names no error code.
pub(super) fn from_connect_error(error: &Value) -> Option<u16> {
    let name = error["code"].as_str()?;
    let code = CONNECT_ERRORS.iter().position(|known| known.name == name)? as u16;
    (code != OK).then_some(code)
}
