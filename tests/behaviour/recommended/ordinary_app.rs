//! A typical application with a `recommended` layer: different callers, revoked tokens and double clicks.

use std::{collections::HashMap, future::pending};

use axum::{
    Json,
    extract::Request,
    middleware::{Next, from_fn},
};
use support::fresh::{Fresh, fresh_store};
use tokio::sync::Notify;
use tower_http::catch_panic::CatchPanicLayer;
use tower_idempotency::testing::{Faulty, Operation};

use super::app::*;

fn guard(routes: Router<Sessions>, store: impl Store, sessions: &Sessions) -> Router {
    routes.route_layer(recommended(IdempotencyLayer::new(store), sessions)).with_state(sessions.clone())
}

fn shop(store: &Fresh, sessions: &Sessions, runs: &Runs) -> Router {
    let runs = runs.clone();
    let charge = async move |_: User, _: Json<HashMap<String, u64>>| {
        runs.count();
        StatusCode::CREATED
    };
    guard(Router::new().route("/", post(charge)), store.clone(), sessions)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_request_is_judged_by_its_caller_and_its_meaning() {
    let store = fresh_store();
    for (key, first, second, expected, expected_runs) in [
        ("a retry", ("anna.1", ORDER), ("anna.1", ORDER), (201, true), 1),
        ("another amount", ("anna.1", ORDER), ("anna.1", r#"{"amount":9}"#), (400, false), 1),
        ("a new token after 401", ("anna.expired", ORDER), ("anna.2", ORDER), (201, false), 1),
        ("a refreshed token", ("anna.1", ORDER), ("anna.2", ORDER), (201, true), 1),
        ("another customer", ("anna.1", ORDER), ("bert.1", ORDER), (201, false), 2),
        ("a corrected request", ("anna.1", r#"{"amount":"5"}"#), ("anna.1", ORDER), (201, false), 1),
        ("reordered JSON", ("anna.1", ORDER), ("anna.1", r#"{"item":7,"amount":5}"#), (201, true), 1),
    ] {
        let (runs, key) = (Runs::default(), key.replace(' ', "-"));
        let app = shop(&store, &Sessions::default(), &runs);
        order(&app, &key, first.0, first.1).await;
        assert_eq!((order(&app, &key, second.0, second.1).await, runs.total()), (expected, expected_runs), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_gets_no_replay() {
    let store = fresh_store();
    let sessions = Sessions::default();
    let app = shop(&store, &sessions, &Runs::default());
    assert_eq!(pay(&app, "k").await, (201, false));
    sessions.0.lock().unwrap().push("anna.1");
    assert_eq!(pay(&app, "k").await, (401, false));
    assert_eq!(order(&app, "k", "anna.2", ORDER).await, (201, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn both_halves_of_a_double_click_succeed() {
    let store = fresh_store();
    let (store, gate) = (Arc::new(Faulty::new(store)), Arc::new(Notify::new()));
    let opened = gate.clone();
    let routes = Router::new().route("/", post(async move || opened.notified().await));
    let app = guard(routes, store.clone(), &Sessions::default());
    let open = async {
        eventually(|| store.calls(Operation::Claim) >= 2).await;
        gate.notify_one();
    };
    let (first, second, ()) = tokio::join!(pay(&app, "k"), pay(&app, "k"), open);
    assert_eq!((first.0, second.0, first.1 != second.1), (200, 200, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_charge_the_retry_ships_whatever_stopped_the_first_run() {
    let store = fresh_store();
    for (trouble, status) in [("error", 500), ("slow", 408), ("panic", 500)] {
        let (charged, shipped, time_is_up) = (Runs::default(), Runs::default(), Arc::new(Notify::new()));
        let (charges, shipments, slow) = (charged.clone(), shipped.clone(), time_is_up.clone());
        let handler = async move |_: User, attempt: Attempt| {
            step(&attempt, "charge", &charges).await;
            match (trouble, attempt.number()) {
                ("error", 1) => return StatusCode::INTERNAL_SERVER_ERROR,
                ("slow", 1) => {
                    slow.notify_one();
                    pending().await
                }
                ("panic", 1) => std::panic::resume_unwind(Box::new(())),
                _ => step(&attempt, "ship", &shipments).await,
            }
            StatusCode::CREATED
        };
        let timeout = from_fn(move |request: Request, next: Next| {
            let time_is_up = time_is_up.clone();
            async move {
                tokio::select! {
                    response = next.run(request) => response,
                    () = time_is_up.notified() => StatusCode::REQUEST_TIMEOUT.into_response(),
                }
            }
        });
        let routes = Router::new().route("/", post(handler)).route_layer(CatchPanicLayer::new()).route_layer(timeout);
        let layer = with_steps(recommended(IdempotencyLayer::new(store.clone()), &Sessions::default()));
        let app = routes.route_layer(layer).with_state(Sessions::default());
        assert_eq!([pay(&app, trouble).await, pay(&app, trouble).await], [(status, false), (201, false)]);
        assert_eq!((charged.total(), shipped.total()), (1, 1), "{trouble}");
    }
}
