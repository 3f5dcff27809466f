//! Maps gRPC codes to HTTP statuses, so the layer needs only one set of rules.

mod last_frame;
mod wire;

use http::{HeaderMap, HeaderName, StatusCode, response};
use serde_json::Value;

pub(crate) use self::{
    last_frame::{LastFrame, Trailers},
    wire::{Wire, earlier_attempts, pause},
};
use crate::layer::framing::has;

static STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The flag of the frame that ends a stream of Connect.
const END_OF_STREAM: u8 = 2;

const CANCELLED: u16 = 1;
const UNKNOWN: u16 = 2;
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

/// The name and the HTTP status that each code has in Connect.
const CONNECT_CODES: [(&str, u16); 17] = [
    ("ok", 200),
    ("canceled", 499),
    ("unknown", 500),
    ("invalid_argument", 400),
    ("deadline_exceeded", 504),
    ("not_found", 404),
    ("already_exists", 409),
    ("permission_denied", 403),
    ("resource_exhausted", 429),
    ("failed_precondition", 400),
    ("aborted", 409),
    ("out_of_range", 400),
    ("unimplemented", 501),
    ("internal", 500),
    ("unavailable", 503),
    ("data_loss", 500),
    ("unauthenticated", 401),
];

/// In the extensions of an error of Connect.
#[derive(Clone)]
struct ConnectCode(u16);

/// Returns whether a call is a health check or reflection. Those are POSTs too, but they change nothing, and the tools
/// that send them have no key and no login.
pub(crate) fn is_standard_read(path: &str) -> bool {
    path.starts_with("/grpc.health.") || path.starts_with("/grpc.reflection.")
}

/// Returns whether these headers or trailers have a status other than `OK`.
pub(crate) fn is_error(fields: &HeaderMap) -> bool {
    has(fields, &STATUS) && fields[&STATUS] != "0"
}

/// Returns whether a response may be a unary Connect error whose HTTP status does not reveal its gRPC code.
pub(crate) fn hides_code(head: &response::Parts) -> bool {
    matches!(head.status.as_u16(), 400 | 499 | 501) && Wire::of(&head.headers) == Wire::Plain
}

/// Saves the code of such an error in its head. If the body is compressed or missing, only `canceled` can be detected.
pub(crate) fn note_code(head: &mut response::Parts, body: &[u8]) {
    let named = serde_json::from_slice(body).ok().and_then(|error| connect_code(&error));
    if let Some(code) = named.or((head.status == 499).then_some(CANCELLED)) {
        head.extensions.insert(ConnectCode(code));
    }
}

/// Returns the code that an error of Connect names.
fn connect_code(error: &Value) -> Option<u16> {
    (1..).zip(&CONNECT_CODES[1..]).find(|(_, (name, _))| error["code"] == *name).map(|(code, _)| code)
}

/// Returns the HTTP status that is equivalent to a response's gRPC code. A gRPC error is sent with 200, and its code is
/// in the trailers, or in the headers if there is no message.
pub(crate) fn status(head: &response::Parts, trailers: Option<&HeaderMap>) -> StatusCode {
    let code = if head.status.as_u16() < 400 {
        let error = trailers.into_iter().chain([&head.headers]).find(|fields| is_error(fields));
        error.map(|fields| fields[&STATUS].to_str().ok().and_then(|code| code.parse().ok()))
    } else {
        head.extensions.get().map(|ConnectCode(code)| Some(*code))
    };
    let Some(code) = code else { return head.status };
    match code {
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
