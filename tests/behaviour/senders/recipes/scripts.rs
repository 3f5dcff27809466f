use axum::http::{HeaderValue, Method};
use tower_idempotency::IdempotencyLayer;

pub fn for_scripts<S>(forms: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    forms
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
        .rejection_response(|rejection, page| {
            let name = HeaderValue::from_static(rejection.name());
            page.headers_mut().insert("form-error", name);
        })
}
