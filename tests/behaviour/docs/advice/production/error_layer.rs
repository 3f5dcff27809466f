//! A layer that renders errors, which handlers return as an empty 500 with an extension.

use axum::{
    Extension,
    middleware::map_response,
    response::{IntoResponse, Response},
};
use support::prelude::*;
use tower_idempotency::RunToEndLayer;

use super::{
    layer, log_in, send,
    service::{self, AppState, User, session_layer, timeout_layer},
};

#[derive(Clone, Copy)]
struct AppError(StatusCode);

async fn render(response: Response) -> Response {
    response.extensions().get().copied().map_or(response, |AppError(status)| (status, "the reason").into_response())
}

/// Returns what a retry gets after the first run has failed with `status`. `render` is always outside too.
async fn retry_after(status: u16, inside: fn(Router) -> Router) -> (u16, bool, String) {
    let state = AppState::default();
    let runs = Runs::default();
    let error = (StatusCode::INTERNAL_SERVER_ERROR, Extension(AppError(status.try_into().unwrap())));
    let fails_once = async move || if runs.count() == 1 { Err(error) } else { Ok("done") };
    let app = inside(Router::new().route("/", post(fails_once)))
        .route_layer(layer(MemoryStore::new()).scope_from(state.clone(), |user: User| user.id))
        .route("/login", post(service::log_in))
        .layer(map_response(render))
        .layer(session_layer(&state))
        .layer(RunToEndLayer)
        .layer(timeout_layer());
    let session = log_in(&app).await;
    assert_eq!(send(&app, "POST /", &session, "k", "{}").await.status, status);
    let retry = send(&app, "POST /", &session, "k", "{}").await;
    (retry.status.as_u16(), retry.is_replay(), retry.text().to_owned())
}

#[tokio::test]
async fn errors_that_are_rendered_inside_the_layer_follow_the_table_of_the_page() {
    let inside = |routes: Router| routes.route_layer(map_response(render));
    assert_eq!(retry_after(503, inside).await, (200, false, "done".into()));
    assert_eq!(retry_after(422, inside).await, (200, false, "done".into()));
    assert_eq!(retry_after(404, inside).await, (404, true, "the reason".into()));
}

#[tokio::test]
async fn errors_that_are_rendered_only_outside_the_layer_are_replayed_as_an_empty_500() {
    for status in [503, 422, 404] {
        assert_eq!(retry_after(status, |routes| routes).await, (500, true, String::new()));
    }
}
