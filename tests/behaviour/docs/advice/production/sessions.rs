//! What becomes of a handler's write to tower-sessions if its client does not wait for the response.

use support::{calls::until, prelude::*};
use tower_idempotency::RunToEndLayer;

use super::{
    layer, log_in, router, send,
    service::{self, AppState, Sessions, User, session_layer, timeout_layer},
};

/// The routes and the session layer of the page, without `reload` and the layers around them.
pub(super) fn bare(layer: IdempotencyLayer<impl Store>, state: &AppState) -> Router {
    Router::new()
        .route("/articles", post(service::create_article).get(service::list_articles))
        .route_layer(layer.scope_from(state.clone(), |user: User| user.id))
        .route("/login", post(service::log_in))
        .route("/logout", post(service::log_out))
        .layer(session_layer(state))
        .with_state(state.clone())
}

/// Creates an article, and disconnects while the handler runs.
async fn disconnect(app: &Router, state: &AppState, session: &str, body: &'static str) {
    let visits = Visits::default();
    let server = serve(visits.watch(app.clone())).await;
    let request = keyed(&server, "/articles", "k").header("cookie", session).header("content-type", "application/json");
    let _pause = state.pause.write().await;
    let http = Http::new(Version::Http1);
    tokio::select! {
        answer = http.send(request.body(Full::from(body)).unwrap()) => panic!("{answer:?}"),
        () = state.runs.reach(1) => {}
    }
    visits.dropped.reach(1).await;
}

/// Creates an article with a handler that outlasts the timeout.
async fn time_out(app: &Router, state: &AppState, session: &str) {
    let _pause = state.pause.write().await;
    assert_eq!(send(app, "POST /articles", session, "k", "{}").await.status, 504);
}

async fn assert_retry_is_told_of_success(app: &Router, session: &str, body: &str) {
    let retry = send(app, "POST /articles", session, "k", body).await;
    assert_eq!((retry.status.as_u16(), retry.is_replay(), retry.text()), (201, true, "article 1"));
}

pub(super) async fn is_in_session(app: &Router, session: &str) -> bool {
    send(app, "GET /articles", session, "", "").await.text() == "article 1"
}

#[tokio::test]
async fn a_session_write_survives_a_disconnect() {
    let state = AppState::default();
    let app = router(layer(MemoryStore::new()), &state);
    let session = log_in(&app).await;
    disconnect(&app, &state, &session, "{}").await;
    assert_retry_is_told_of_success(&app, &session, "{}").await;
    until("the session is saved", async || is_in_session(&app, &session).await.then_some(())).await;
}

#[tokio::test]
async fn without_run_to_end_a_disconnect_loses_the_session_write() {
    let state = AppState::default();
    let app = bare(layer(MemoryStore::new()), &state).layer(timeout_layer());
    let session = log_in(&app).await;
    disconnect(&app, &state, &session, "{}").await;
    assert_retry_is_told_of_success(&app, &session, "{}").await;
    assert!(!is_in_session(&app, &session).await);
}

#[tokio::test(start_paused = true)]
async fn a_session_write_survives_a_timeout_only_if_run_to_end_is_inside_of_that_timeout() {
    type Build = fn(&AppState) -> Router;
    let orders: [(Build, bool); 3] = [
        (|state| router(layer(MemoryStore::new()), state), true),
        (|state| bare(layer(MemoryStore::new()), state).layer(timeout_layer()), false),
        (|state| bare(layer(MemoryStore::new()), state).layer(timeout_layer()).layer(RunToEndLayer), false),
    ];
    for (build, is_saved) in orders {
        let state = AppState::default();
        let app = build(&state);
        let session = log_in(&app).await;
        time_out(&app, &state, &session).await;
        // Paused time advances only when every task is idle.
        sleep(Duration::from_secs(1)).await;
        assert_retry_is_told_of_success(&app, &session, "{}").await;
        assert_eq!(is_in_session(&app, &session).await, is_saved);
    }
}

/// The session layer's own write never ends here, as if the process had exited after `drain`, or had crashed.
#[tokio::test]
async fn only_a_session_that_its_handler_saves_is_safe_once_drain_has_returned() {
    for (body, own_saves) in [("{}", 0), ("save", 1)] {
        let saves = Charges::held();
        let sessions = Sessions { saves: Some(saves.clone()), ..Sessions::default() };
        let state = AppState { sessions, ..AppState::default() };
        let layer = layer(MemoryStore::new());
        let app = router(layer.clone(), &state);
        let session = log_in(&app).await;
        disconnect(&app, &state, &session, body).await;

        saves.runs.reach(1).await;
        assert_eq!(layer.drain(Duration::ZERO).await, own_saves);
        saves.let_go(own_saves);
        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_retry_is_told_of_success(&app, &session, body).await;
        assert_eq!(is_in_session(&app, &session).await, own_saves == 1);
    }
}
