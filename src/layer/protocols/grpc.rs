//! Finds the gRPC code of a response, and maps it to an HTTP status.
//!
//! The layer decides by a response's status whether to store it for retries. A failed gRPC call usually has the status
//! 200, so it would be stored like a success. With the mapped status, the same rules serve HTTP and gRPC.
//!
//! Where the code is depends on the protocol. gRPC-Web and Connect are variants of gRPC that browsers can use.
//!
//! * gRPC responds with 200, and has `grpc-status` in its trailers, or in its headers if there is no message.
//! * gRPC-Web and Connect streams can have the code in the last frame of the body, which `last_frame` reads.
//! * A unary Connect call, which has a single reply, fails with an HTTP error, and names the code in a JSON body.
//!
//! In the other direction, `wire` writes the layer's own errors in these protocols.

mod code;
mod last_frame;
mod web_text;
mod wire;

use http::{HeaderMap, HeaderName, StatusCode, response};
use serde_json::Value;

pub(crate) use self::{
    last_frame::{LastFrame, Trailers},
    wire::{Wire, earlier_attempts, retry_pause_secs},
};
use crate::layer::framing::has_header;

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The flag of the frame that ends a Connect stream.
const END_OF_STREAM_FLAG: u8 = 2;

/// The non-standard HTTP status with which Connect reports a cancelled call.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The code in the body of a unary Connect error. [`save_connect_code`] saves it in the response's extensions.
#[derive(Clone)]
struct ConnectCode(u16);

/// Returns whether a call is a health check or reflection.
///
/// These calls are POSTs too, but they change nothing, and the tools that send them have no key and no login.
pub(crate) fn is_health_check_or_reflection(path: &str) -> bool {
    path.starts_with("/grpc.health.") || path.starts_with("/grpc.reflection.")
}

/// Returns the HTTP status that is equivalent to a response's gRPC error, or else the response's own status.
pub(crate) fn status(head: &response::Parts, trailers: Option<&HeaderMap>) -> StatusCode {
    match error_code(head, trailers) {
        Some(code) => code::to_http_status(code),
        None => head.status,
    }
}

/// Returns the code of the error that a response reports, if any.
fn error_code(head: &response::Parts, trailers: Option<&HeaderMap>) -> Option<u16> {
    // Only a unary Connect call reports its error with an HTTP status.
    if head.status >= StatusCode::BAD_REQUEST {
        return head.extensions.get().map(|ConnectCode(code)| *code);
    }
    trailers.and_then(error_code_in).or_else(|| error_code_in(&head.headers))
}

/// Returns the code in these headers or trailers, unless it is absent or `OK`. A malformed code counts as `UNKNOWN`.
fn error_code_in(fields: &HeaderMap) -> Option<u16> {
    if !is_error(fields) {
        return None;
    }
    let text = fields[&GRPC_STATUS].to_str().unwrap_or_default();
    Some(text.parse().unwrap_or(code::UNKNOWN))
}

/// Returns whether these headers or trailers have a `grpc-status` other than `OK`.
pub(crate) fn is_error(fields: &HeaderMap) -> bool {
    has_header(fields, &GRPC_STATUS) && fields[&GRPC_STATUS] != "0"
}

/// Returns whether a response may be a unary Connect error whose HTTP status does not reveal its gRPC code.
///
/// The body of such a response has to be passed to [`save_connect_code`] before the response is classified.
pub(crate) fn hides_code(head: &response::Parts) -> bool {
    // Connect sends these statuses for codes that the layer maps to another status. For example, it sends 400 for
    // `failed_precondition`, which the layer treats as 409.
    let is_misleading = matches!(head.status.as_u16(), 400 | CLIENT_CLOSED_REQUEST | 501);
    is_misleading && Wire::of(&head.headers) == Wire::ConnectUnary
}

/// Reads the code in the body of a unary Connect error, and saves it in the head, where [`status`] finds it.
pub(crate) fn save_connect_code(head: &mut response::Parts, body: &[u8]) {
    let error: Option<Value> = serde_json::from_slice(body).ok();
    if let Some(code) = error.as_ref().and_then(code::from_connect_error) {
        head.extensions.insert(ConnectCode(code));
    } else if head.status == CLIENT_CLOSED_REQUEST {
        // The body may be compressed or missing. A cancellation is the only code that the layer then infers.
        head.extensions.insert(ConnectCode(code::CANCELLED));
    }
}
