//! What the handlers of all servers do.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::{
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};

/// The length of the note in each response. By default, a response has 1 KiB.
pub static PADDING: AtomicUsize = AtomicUsize::new(978);

/// Returns a JSON document.
pub fn charge(body: &str) -> String {
    std::hint::black_box(body);
    format!(r#"{{"id":"ch_17","amount":1299,"fee":29,"note":"{:x<1$}"}}"#, "", PADDING.load(Relaxed))
}

pub fn created(response: String) -> Response {
    (StatusCode::CREATED, [(CONTENT_TYPE, "application/json")], response).into_response()
}

/// Responds by hand to a key that was there, with the response of the first request if it has ended.
pub fn again(stored: Option<String>) -> Response {
    match stored {
        Some(response) => ([("idempotent-replayed", "true")], created(response)).into_response(),
        None => StatusCode::CONFLICT.into_response(),
    }
}

/// Any error of a handler; it ends the measurement.
pub struct Failed(String);

impl<E: std::error::Error> From<E> for Failed {
    fn from(error: E) -> Self {
        Self(format!("{error:?}"))
    }
}

impl IntoResponse for Failed {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, self.0).into_response()
    }
}
