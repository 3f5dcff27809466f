//! `testing::crash` with actix-web, whose requests and bodies continue in local tasks.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use actix_web::{
    App,
    middleware::Condition,
    rt,
    test::{TestRequest, call_service, init_service, try_read_body},
};
use tokio::task::{LocalSet, yield_now};
use tower_idempotency::{
    RunToEndLayer,
    testing::crash::{self, AsyncTrial, Process, Report, Trial},
};

use crate::support::*;

/// The keys under which the gateway has charged.
type Gateway = Arc<Mutex<HashSet<String>>>;

/// Returns a `send` that posts to this path, and the check for one charge.
fn shop(
    process: &Process,
    path: &'static str,
) -> (impl AsyncFnOnce() -> bool + Clone + Send + use<>, impl Fn() + use<>) {
    let layer = IdempotencyLayer::new(process.watch(MemoryStore::new())).resumable().scope(|_| Some("shop".into()));
    let gateway = Gateway::default();
    let data = Data::new(gateway.clone());
    let send = async move || {
        let routes = App::new()
            .app_data(data)
            .route("/step", web::post().to(in_a_step))
            .route("/outer", web::post().to(in_a_step))
            .route("/stream", web::post().to(in_the_body))
            .route("/task", web::post().to(in_a_local_task))
            .route("/unsafe-task", web::post().to(in_a_local_task_without_a_step))
            .route("/after", web::post().to(after_the_response));
        let outer = Condition::new(path == "/outer", RunToEndLayer);
        let app = init_service(routes.wrap(layer).wrap(outer)).await;
        let request = TestRequest::post().uri(path).insert_header(("idempotency-key", "k"));
        let response = call_service(&app, request.to_request()).await;
        response.status() == 200 && try_read_body(response).await.is_ok_and(|body| body == "paid")
    };
    (send, move || assert_eq!(gateway.lock().unwrap().len(), 1))
}

fn crash_test(path: &'static str) -> Report {
    crash::test(|process| {
        let (send, check) = shop(process, path);
        Trial::new(move || call(send.clone()), check)
    })
}

async fn call(send: impl AsyncFnOnce() -> bool) -> bool {
    send().await
}

async fn charge(gateway: &Gateway, key: String) -> io::Result<()> {
    yield_now().await;
    gateway.lock().unwrap().insert(key);
    yield_now().await;
    Ok(())
}

async fn in_a_step(attempt: Attempt, gateway: Data<Gateway>) -> Result<&'static str, Error> {
    attempt.step("charge", |key| charge(&gateway, key)).await?;
    Ok("paid")
}

async fn in_the_body(attempt: Attempt, gateway: Data<Gateway>) -> HttpResponse {
    HttpResponse::Ok().streaming(stream::once(async { in_a_step(attempt, gateway).await.map(Bytes::from) }))
}

async fn in_a_local_task(attempt: Attempt, gateway: Data<Gateway>) -> Result<&'static str, Error> {
    rt::spawn(in_a_step(attempt, gateway)).await.unwrap()
}

async fn in_a_local_task_without_a_step(gateway: Data<Gateway>) -> &'static str {
    rt::spawn(async move { charge(&gateway, uuid::Uuid::new_v4().into()).await }).await.unwrap().unwrap();
    "paid"
}

async fn after_the_response(gateway: Data<Gateway>) -> &'static str {
    rt::spawn(async move {
        for _ in 0..30 {
            yield_now().await;
        }
        charge(&gateway, "k".into()).await
    });
    "paid"
}

fn assert_safe(report: &Report) {
    assert!(report.is_safe() && !report.to_string().contains(" of 0 "), "{report}");
}

#[test]
fn a_crash_test_runs_a_handler() {
    assert_safe(&crash_test("/step"));
}

#[test]
fn a_crash_test_runs_a_handler_behind_run_to_end() {
    assert_safe(&crash_test("/outer"));
}

#[test]
fn a_crash_test_runs_a_streamed_body() {
    assert_safe(&crash_test("/stream"));
}

#[test]
fn a_crash_test_runs_the_local_task_of_a_handler() {
    assert_safe(&crash_test("/task"));
}

#[test]
fn a_crash_test_finds_a_second_charge_in_a_local_task() {
    let report = crash_test("/unsafe-task").to_string();
    assert!(report.contains("if the process dies") && report.contains("left: 2"), "{report}");
}

/// Without a crash the task finishes, so the finding names a crash.
#[test]
fn a_crash_test_finds_a_local_task_that_is_lost_after_the_response() {
    let report = crash_test("/after").to_string();
    assert!(report.contains("if the process dies") && report.contains("left: 0"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_async_crash_test_runs_a_handler() {
    let report = crash::test_async(async |process| {
        let (send, check) = shop(&process, "/step");
        AsyncTrial::new(move || call(send.clone()), async move || check())
    });
    assert_safe(&report.await);
}

#[actix_web::test]
async fn an_async_crash_test_runs_a_handler_in_a_local_set_of_its_own() {
    for is_spawned in [false, true] {
        let report = crash::test_async(async |process| {
            let (send, check) = shop(&process, "/step");
            let request = async move || if is_spawned { rt::spawn(call(send)).await.unwrap() } else { send().await };
            let send = async move || LocalSet::new().run_until(request()).await;
            AsyncTrial::new(move || call(send.clone()), async move || check())
        });
        assert_safe(&report.await);
    }
}
