//! Why the logout, redirects, and GraphQL and JSON-RPC endpoints stay unguarded.

use axum::{Json, routing::MethodRouter};
use serde_json::{Value, json};
use support::prelude::*;
use tower_idempotency::Once;

use super::{
    in_memory, layer, log_in, send,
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

/// Returns a JSON-RPC endpoint that reports errors with 200, as GraphQL does too. Its first `failures` bookings fail.
fn rpc_endpoint(has_layer: bool, failures: usize, tries: Runs) -> Router {
    let once = Once::new(MemoryStore::new()).recommended();
    let serve = async move |Json(call): Json<Value>| {
        let book = async move || {
            tries.count();
            if tries.total() > failures { Ok("booked".to_owned()) } else { Err("the database is down") }
        };
        let booked = match has_layer {
            true => book().await.ok(),
            false => once.key("book/7", "k").run(async move |_| book().await).await.ok().map(|ran| ran.into_result()),
        };
        Json(json!({ "id": call["id"], "result": booked }))
    };
    let app = Router::new().route("/", post(serve));
    if has_layer { app.route_layer(layer(MemoryStore::new()).scope(|_| Some("user/7".into()))) } else { app }
}

#[tokio::test]
async fn an_error_with_status_200_is_replayed_by_the_layer_but_retried_with_once() {
    for (has_layer, result) in [(true, Value::Null), (false, json!("booked"))] {
        let app = rpc_endpoint(has_layer, 1, Runs::default());
        send(&app, "POST /", "", "k", r#"{"id":1}"#).await;
        let retry = send(&app, "POST /", "", "k", r#"{"id":1}"#).await;
        assert_eq!(serde_json::from_slice::<Value>(&retry.body).unwrap()["result"], result);
    }
}

#[tokio::test]
async fn a_retry_with_a_new_json_rpc_id_is_rejected_by_the_layer_but_answered_with_once() {
    for has_layer in [true, false] {
        let tries = Runs::default();
        let app = rpc_endpoint(has_layer, 0, tries.clone());
        send(&app, "POST /", "", "k", r#"{"id":1}"#).await;
        let retry = send(&app, "POST /", "", "k", r#"{"id":2}"#).await;
        match has_layer {
            true => assert_eq!(retry.problem(), "key-reused"),
            false => assert_eq!(retry.body, r#"{"id":2,"result":"booked"}"#),
        }
        assert_eq!(tries.total(), 1);
    }
}
