//! The rules of the presets that no other option can express.

mod form;
pub(super) mod grpc;
pub(super) mod webhook;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts, response};
use serde_json::json;

use crate::{
    key::{self, Scope},
    reject::Rejection,
    run::Function,
};

type Verify = dyn Fn(&Parts, &Bytes) -> bool + Send + Sync;

/// It is separate from the other options, so that a later setter cannot remove the check of a signature.
#[derive(Debug, Clone)]
pub(crate) enum Preset {
    None,
    /// The check of the signature, and the scope unless the user sets another.
    Webhook(Function<Verify>, Scope),
    AgenticCommerce,
    Grpc,
    Form,
}

/// The key of a request, if its response has to repeat it.
pub(crate) struct Echo(Option<HeaderValue>);

impl Preset {
    pub(crate) fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns whether the sender stops at this status. After any other, its retry has to run.
    pub(crate) fn is_final(&self, status: StatusCode) -> bool {
        match self {
            Self::None | Self::Grpc | Self::Form => true,
            Self::Webhook(..) => status.is_success(),
            Self::AgenticCommerce => !status.is_server_error(),
        }
    }

    /// Returns whether the sender may correct a refused request and keep its key.
    pub(crate) fn allows_corrections(&self) -> bool {
        matches!(self, Self::None | Self::Grpc | Self::Form)
    }

    /// Returns the HTTP status that says what a response says.
    pub(crate) fn status(&self, head: &response::Parts) -> StatusCode {
        if self.is_grpc() { grpc::status(head, None) } else { head.status }
    }

    pub(crate) fn is_grpc(&self) -> bool {
        matches!(self, Self::Grpc)
    }

    pub(crate) fn is_webhook(&self) -> bool {
        matches!(self, Self::Webhook(..))
    }

    pub(crate) fn verify(&self, head: &Parts, body: &Bytes) -> Result<(), Rejection> {
        match self {
            Self::Webhook(verify, _) if !(verify.0)(head, body) => Err(Rejection::BadSignature),
            _ => Ok(()),
        }
    }

    pub(crate) fn echo(&self, request: &HeaderMap) -> Echo {
        Echo(if matches!(self, Self::AgenticCommerce) { request.get(&key::HEADERS[0]).cloned() } else { None })
    }

    /// Changes the response for a rejection to what the sender expects.
    pub(crate) fn edit(&self, rejection: &Rejection, detail: &str, response: &mut Response<Bytes>) {
        match (self, rejection) {
            // The event is booked, and its sender reads only the status.
            (Self::Webhook(..), Rejection::NotReplayable { status }) if status.is_success() => {
                *response = Response::default();
            }
            (Self::AgenticCommerce, _) => flat_error(rejection, detail, response),
            (Self::Grpc, _) => grpc::refuse(rejection, detail, response),
            (Self::Form, _) => form::refuse(rejection, response),
            _ => {}
        }
    }
}

impl Echo {
    pub(crate) fn add_to<B>(&mut self, mut response: Response<B>) -> Response<B> {
        if let Some(key) = self.0.take() {
            response.headers_mut().insert(&key::HEADERS[0], key);
        }
        response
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
