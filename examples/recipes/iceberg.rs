//! The layer for an Iceberg REST catalog. Advertise your `retention` as `idempotency-key-lifetime`.
//!
//! Iceberg's Java client treats a 409 as proof that its commit failed, so the layer itself must never send a 409. An
//! interrupted commit must not run again either, because it may conflict with its own first attempt. So its retry gets
//! 500, which makes the client keep its files.
//!
//! Pass a layer that has your scope. Like a preset, the function replaces earlier values of the options that it sets.

use http::{HeaderValue, Method, StatusCode};
use serde_json::json;
use tower_idempotency::{IdempotencyLayer, KeySyntax, OnAbandoned, Outcome};

pub fn iceberg<S>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
        .key_syntax(KeySyntax::new().uuid_only())
        .on_abandoned(OnAbandoned::Refuse)
        .outcome(|response| {
            if response.status.is_server_error() {
                Outcome::Interrupted
            } else {
                Outcome::of(response)
            }
        })
        .rejection_response(|rejection, response| {
            if response.status() == StatusCode::CONFLICT {
                *response.status_mut() = match rejection.retry_after() {
                    Some(_) => StatusCode::SERVICE_UNAVAILABLE,
                    None => StatusCode::INTERNAL_SERVER_ERROR,
                };
            }
            let error = json!({
                "code": response.status().as_u16(),
                "type": rejection.name(),
                "message": rejection.detail(),
            });
            *response.body_mut() = json!({"error": error}).to_string().into();
            response
                .headers_mut()
                .insert("content-type", HeaderValue::from_static("application/json"));
        })
}
