//! Replays without cookies, and `never_replay([])`.

use support::{log::Log, prelude::*, sqlite::Folder};

use super::{
    SIGN_UP, cookie, holds, in_memory, layer, log_in, router, send,
    service::{AppState, TOKEN},
};

#[tokio::test]
async fn a_client_logs_in_after_a_replayed_registration() {
    let (app, _, state) = in_memory();
    let (first, retry) = twice(async || send(&app, "POST /users", "", "k", SIGN_UP).await).await;
    assert!(cookie(&first).is_some());
    assert_eq!(cookie(&retry), None);
    assert_eq!(send(&app, "POST /api-keys", "", "k", "{}").await.status, 401);

    let session = log_in(&app).await;
    assert_eq!(send(&app, "POST /api-keys", &session, "k", "{}").await.status, 201);
    assert!(send(&app, "POST /users", &session, "k", SIGN_UP).await.is_replay(), "the login has not changed the scope");
    assert_eq!(state.runs.total(), 2);
}

#[tokio::test]
async fn a_password_change_that_ends_its_session_is_replayed_after_a_new_login() {
    let (app, _, state) = in_memory();
    let change = async |session: &str| send(&app, "PUT /user/password", session, "k", SIGN_UP).await;
    let session = log_in(&app).await;
    assert_eq!(change(&session).await.status, 201);
    assert_eq!(change(&session).await.status, 401);
    assert!(change(&log_in(&app).await).await.is_replay());
    assert_eq!(state.runs.total(), 1);
}

#[tokio::test]
async fn by_default_a_replay_lacks_the_cookie_of_the_handler_and_the_layer_warns() {
    let (log, _guard) = Log::start();
    let (app, ..) = in_memory();
    let (first, retry) = twice(async || send(&app, "PUT /articles/1", "anna", "k", "{}").await).await;
    assert!(cookie(&first).is_some());
    assert_eq!(cookie(&retry), None);
    assert_eq!(log.events("cookie_not_replayed", &[]).len(), 1);
}

#[tokio::test]
async fn an_empty_never_replay_replays_the_cookie_of_the_handler_but_not_that_of_the_session_layer() {
    let (log, _guard) = Log::start();
    let database = Folder::new();
    let app = router(layer(database.store().await).store_timeout(PATIENCE).never_replay([]), &AppState::default());
    let (_, retry) = twice(async || send(&app, "PUT /articles/1", "anna", "k", "{}").await).await;
    assert_eq!(cookie(&retry), Some(&*format!("editor={TOKEN}")));
    assert!(!holds(&database, TOKEN));

    let (first, retry) = twice(async || send(&app, "POST /users", "", "k", SIGN_UP).await).await;
    assert!(cookie(&first).is_some());
    assert_eq!(cookie(&retry), None);
    assert_eq!(log.lines(&["WARN", "tower_idempotency"]), [""; 0]);
}
