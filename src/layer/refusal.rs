//! The formats of the layer's own responses.

mod form;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;

use crate::{layer::grpc, reject::Rejection};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RefusalFormat {
    #[default]
    Problem,
    /// Problem documents, for a sender that reads only the status.
    ProblemOrSuccess,
    FlatJson,
    GrpcStatus,
    Html,
}

impl RefusalFormat {
    /// Changes the problem document for a rejection to what the sender expects.
    pub(crate) fn edit(self, rejection: &Rejection, detail: &str, response: &mut Response<Bytes>) {
        match (self, rejection) {
            // The event is booked, and any other status would make its sender deliver it again.
            (Self::ProblemOrSuccess, Rejection::NotReplayable { status }) if status.is_success() => {
                *response = Response::default();
            }
            (Self::Problem | Self::ProblemOrSuccess, _) => {}
            (Self::FlatJson, _) => flat_error(rejection, detail, response),
            (Self::GrpcStatus, _) => grpc::refuse(rejection, detail, response),
            (Self::Html, _) => form::refuse(rejection, response),
        }
    }
}

/// Writes an error of the Agentic Commerce Protocol.
fn flat_error(rejection: &Rejection, mut message: &str, response: &mut Response<Bytes>) {
    let code = match rejection {
        Rejection::KeyMissing => "idempotency_key_required",
        Rejection::InFlight => "idempotency_in_flight",
        Rejection::Mismatch => {
            *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
            message = "This key was sent before with a different body.";
            "idempotency_conflict"
        }
        other => &other.name().replace('-', "_"),
    };
    let kind = match response.status() {
        StatusCode::SERVICE_UNAVAILABLE => "service_unavailable",
        status if status.is_server_error() => "processing_error",
        _ => "invalid_request",
    };
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let message = format!("{rejection}. {message}");
    *response.body_mut() = json!({ "type": kind, "code": code, "message": message }).to_string().into();
}
