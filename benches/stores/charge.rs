//! The request and response bodies and the error type that all benchmarked handlers share.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::{
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};

/// The length of the note in each response.
pub static PADDING: AtomicUsize = AtomicUsize::new(0);

/// The length of a response without its note.
pub const WITHOUT_PADDING: usize = 46;

/// Returns an order in JSON with at most this length. Its members are not sorted, as in most requests.
pub fn order(bytes: usize) -> String {
    let head = r#"{"amount":1299,"currency":"eur","customer_id":"c-17""#;
    let mut lines = String::new();
    for number in 1.. {
        let (comma, quantity, price) = (if number > 1 { "," } else { "" }, number % 7 + 1, number % 90 + 5);
        let line = format!(
            r#"{comma}{{"sku":"sku-{number:06}","name":"An article of the order","quantity":{quantity},"price":{price}.99,"gift":false}}"#
        );
        if head.len() + r#","lines":[]}"#.len() + lines.len() + line.len() > bytes {
            break;
        }
        lines.push_str(&line);
    }
    if lines.is_empty() { format!("{head}}}") } else { format!(r#"{head},"lines":[{lines}]}}"#) }
}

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
