//! A status route for slow requests.
//!
//! A POST that takes longer than `limit` gets 202 while its handler continues, and the client then polls the response's
//! `Location` with the same `Idempotency-Key` header. A request gets no 202 until its handler has started, or if its
//! key is not in that header. Set `limit` and the layer's `wait` below the timeout of your proxy. Requests are not
//! stored, so after a crash only a retry can resume a resumable handler, and a plain one has an unknown outcome.
//!
//! The status route finds the caller's keys by a `Scope` that your authentication, outside of this router, puts into
//! the request's extensions. Give the layer the same scope, for example with
//! `.scope(|head| head.extensions.get::<Scope>().cloned())`. If the two differ, a request gets 500 and does not run.
//!
//! Outer middleware ends with the 202, even within `RunToEndLayer`. So set task-locals in a layer of `routes`.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{OriginalUri, Request, State},
    middleware::{Next, from_fn, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderMap, Method, StatusCode};
use tokio::{sync::Notify, time::sleep};
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, KeyStatus, Outcome, Profile, Scope,
    Store, store::RecordId,
};

/// Connects `accept`, outside the idempotency layer, with `start` inside it.
struct Work {
    scope: Option<Scope>,
    started: Notify,
}

pub fn with_status(
    routes: Router,
    layer: IdempotencyLayer<impl Store>,
    limit: Duration,
) -> Router {
    let layer = layer.require_key();
    routes
        .route_layer(from_fn(start))
        .route_layer(layer.clone())
        .route_layer(from_fn_with_state(limit, accept))
        .route("/status", get(status).with_state(layer))
}

/// Responds with 202 once the limit has passed and the work has started.
async fn accept(
    State(limit): State<Duration>,
    OriginalUri(sent): OriginalUri,
    mut request: Request,
    next: Next,
) -> Response {
    // An outer idempotency layer would store the 202 as the final response.
    let has_outer_layer = request.extensions().get::<Attempt>().is_some();
    let may_accept = request.method() == Method::POST && !has_outer_layer;
    // `nest` has removed its prefix from the request's path.
    let prefix = sent.path().strip_suffix(request.uri().path()).unwrap_or(sent.path());
    let scope = request.extensions().get().cloned();
    let work = Arc::new(Work { scope, started: Notify::new() });
    request.extensions_mut().insert(Arc::clone(&work));
    let slow = async { tokio::join!(sleep(limit), work.started.notified()) };
    tokio::select! {
        biased;
        response = next.run(request) => response,
        _ = slow, if may_accept => {
            let location = [("location", format!("{prefix}/status"))];
            (StatusCode::ACCEPTED, location).into_response()
        }
    }
}

/// Runs just before the handler. From here on, the layer keeps the request running.
async fn start(work: Extension<Arc<Work>>, request: Request, next: Next) -> Response {
    if let Some(attempt) = request.extensions().get::<Attempt>() {
        if work.scope.as_ref() != Some(attempt.scope()) {
            let text = "the layer's scope is not the `Scope` of the authentication";
            let error = StatusCode::INTERNAL_SERVER_ERROR;
            return (error, Outcome::NothingDone, text).into_response();
        }
        // The status route has to find the record. A run that has failed open has none.
        let has_key = key(request.headers()).as_ref() == Some(attempt.key());
        if has_key && attempt.is_protected() {
            work.started.notify_one();
        }
    }
    next.run(request).await
}

async fn status<S: Store>(
    layer: State<IdempotencyLayer<S>>,
    scope: Option<Extension<Scope>>,
    headers: HeaderMap,
) -> Response {
    let Some(scope) = scope else { return StatusCode::UNAUTHORIZED.into_response() };
    let Some(key) = key(&headers) else {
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

fn key(headers: &HeaderMap) -> Option<IdempotencyKey> {
    IdempotencyKey::parse(headers.get_all("idempotency-key"), Profile::Default).ok()
}
