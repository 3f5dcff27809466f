//! What becomes of the session that a duplicate has loaded before it waits for the first request.

use support::prelude::*;
use tokio::task::JoinHandle;

use super::{
    layer, log_in, router, send,
    service::AppState,
    sessions::{bare, is_in_session},
};

/// Returns two instances of the page's router, or of a control without `reload`. A duplicate at the other instance
/// polls the store, so it always ends after the first request.
fn instances(reloads: bool, state: &AppState) -> [Router; 2] {
    let store = Arc::new(MemoryStore::new());
    let layers = [Arc::clone(&store), store].map(layer);
    layers.map(|layer| if reloads { router(layer, state) } else { bare(layer, state) })
}

/// Sends a request whose handler saves the session, and returns when the request is blocked.
async fn start(app: &Router, session: &str) -> JoinHandle<Answer> {
    let app = app.clone();
    let session = session.to_owned();
    let request = tokio::spawn(async move { send(&app, "POST /articles", &session, "k", "save").await });
    // Paused time advances only when every task is idle.
    sleep(Duration::from_secs(1)).await;
    request
}

async fn log_out(app: &Router, session: &str) -> StatusCode {
    send(app, "POST /logout", session, "", "").await.status
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_waits_for_a_replay_keeps_the_newer_session_if_it_reloads_or_does_not_save() {
    for (reloads, always_saves_sessions, is_kept) in [(true, true, true), (false, true, false), (false, false, true)] {
        let state = AppState { always_saves_sessions, ..AppState::default() };
        let [app, other] = instances(reloads, &state);
        let session = log_in(&app).await;
        let pause = state.pause.write().await;
        let first = start(&app, &session).await;
        let duplicate = start(&other, &session).await;
        drop(pause);

        assert_eq!(first.await.unwrap().status, 201);
        assert!(duplicate.await.unwrap().is_replay());
        assert_eq!(is_in_session(&app, &session).await, is_kept, "{reloads} {always_saves_sessions}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_waits_for_a_409_undoes_a_logout_unless_it_reloads() {
    for (reloads, second_logout) in [(true, 401), (false, 200)] {
        let state = AppState { always_saves_sessions: true, ..AppState::default() };
        let [app, other] = instances(reloads, &state);
        let session = log_in(&app).await;
        let _pause = state.pause.write().await;
        let _first = start(&app, &session).await;
        let duplicate = start(&other, &session).await;
        assert_eq!(log_out(&app, &session).await, 200);

        assert_eq!(duplicate.await.unwrap().problem(), "in-flight");
        assert_eq!(log_out(&app, &session).await, second_logout);
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_waits_and_then_runs_undoes_a_logout_unless_it_reloads() {
    for always_saves_sessions in [false, true] {
        for (reloads, status, second_logout) in [(true, 401, 401), (false, 201, 200)] {
            let state = AppState { always_saves_sessions, fails_once: true, ..AppState::default() };
            let [app, other] = instances(reloads, &state);
            let session = log_in(&app).await;
            let pause = state.pause.write().await;
            let first = start(&app, &session).await;
            let duplicate = start(&other, &session).await;
            assert_eq!(log_out(&app, &session).await, 200);
            drop(pause);

            assert_eq!(first.await.unwrap().status, 503);
            assert_eq!(duplicate.await.unwrap().status, status);
            assert_eq!(log_out(&app, &session).await, second_logout);
        }
    }
}
