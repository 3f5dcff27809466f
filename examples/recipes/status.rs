//! A status route for slow requests.
//!
//! A POST that takes longer than `limit` gets 202 while its handler continues, and the client then polls `/status` with
//! the same key header. Set `limit` below the timeout of your proxy. Your authentication has to put a `Scope` into the
//! request's extensions. Requests are not stored, so after a crash the client has to send its request again.
//!
//! Outer middleware ends with the 202, even within `RunToEndLayer`. So set task-locals in a layer of `routes`.

use std::time::Duration;

use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderMap, Method, StatusCode};
use tower_idempotency::{
    IdempotencyKey, IdempotencyLayer, KeyStatus, Profile, Scope, Store, store::RecordId,
};

pub fn with_status(
    routes: Router,
    layer: IdempotencyLayer<impl Store>,
    limit: Duration,
) -> Router {
    let layer =
        layer.require_key().scope(|request| request.extensions.get::<Scope>().cloned());
    let accept = from_fn(move |request: Request, next: Next| async move {
        let limit =
            if request.method() == Method::POST { limit } else { Duration::MAX };
        let response = tokio::time::timeout(limit, next.run(request)).await;
        response.map_err(|_| (StatusCode::ACCEPTED, [("location", "/status")]))
    });
    routes
        .route_layer(layer.clone())
        .route_layer(accept)
        .route("/status", get(status).with_state(layer))
}

async fn status<S: Store>(
    layer: State<IdempotencyLayer<S>>,
    scope: Extension<Scope>,
    headers: HeaderMap,
) -> Response {
    let Ok(key) =
        IdempotencyKey::parse(headers.get_all("idempotency-key"), Profile::Default)
    else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let response = match layer.status(&RecordId::new(scope.0, key)).await {
        Ok(KeyStatus::Completed(response)) => response.map(Body::from),
        Ok(KeyStatus::NotReplayable { status }) => status.into_response(),
        Ok(KeyStatus::Running) => StatusCode::ACCEPTED.into_response(),
        Ok(_) => (StatusCode::CONFLICT, "resend with the same key").into_response(),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    };
    ([("cache-control", "no-store")], response).into_response()
}
