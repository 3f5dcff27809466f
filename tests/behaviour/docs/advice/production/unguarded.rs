//! Why the logout and redirects stay unguarded.

use axum::routing::MethodRouter;
use support::prelude::*;

use super::{
    in_memory, log_in, send,
    service::{self, User, session_layer},
};

#[tokio::test]
async fn a_logout_that_is_retried_after_a_new_login_ends_that_session_only_if_it_is_unguarded() {
    for (target, ends_session) in [("POST /logout", true), ("POST /guarded-logout", false)] {
        let (app, layer, state) = in_memory();
        let guarded = Router::new()
            .route("/guarded-logout", post(service::log_out))
            .route_layer(layer.scope_from(state.clone(), |user: User| user.id))
            .layer(session_layer(&state));
        let app = app.merge(guarded.with_state(state));
        let log_out = async |session: &str| send(&app, target, session, "k", "{}").await.status;

        let old = log_in(&app).await;
        assert_eq!([log_out(&old).await, log_out(&old).await], [200, 401]);
        let new = log_in(&app).await;
        assert_eq!(log_out(&new).await, 200);
        let next = send(&app, "POST /articles", &new, "next", "{}").await;
        assert_eq!(next.status, if ends_session { 401 } else { 201 }, "{target}");
    }
}

#[tokio::test]
async fn a_retry_follows_a_redirect_to_its_replay_only_if_the_redirect_is_unguarded() {
    for status in [StatusCode::TEMPORARY_REDIRECT, StatusCode::PERMANENT_REDIRECT] {
        let (app, layer, state) = in_memory();
        let users = layer.scope_from(state.clone(), |user: User| format!("user/{}", user.id));
        let redirect: MethodRouter = post(async move || (status, [("location", "/articles")]));
        let app = app.route("/unguarded", redirect.clone()).route("/guarded", redirect.route_layer(users));
        let follow = async |target: &str, key: &str| {
            let answer = send(&app, target, "anna", key, "{}").await;
            if answer.status == status { send(&app, "POST /articles", "anna", key, "{}").await } else { answer }
        };

        twice(async || follow("POST /unguarded", "a").await).await;
        assert_eq!(follow("POST /guarded", "b").await.status, 201);
        assert_eq!(follow("POST /guarded", "b").await.problem(), "key-reused");
        assert_eq!(state.runs.total(), 2);
    }
}
