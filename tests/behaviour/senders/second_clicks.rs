//! Which changed submissions get the first response under `form`, and that none does under `strict_form`.

use axum::{
    body::{Body, to_bytes},
    response::Redirect,
    routing::post,
};
use support::{
    log::Log,
    sockets::{PATIENCE, eventually},
};
use tokio::time::{sleep, timeout};
use tower_idempotency::{
    MemoryStore, StepError,
    testing::{Faulty, Operation},
};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn preset(store: impl Store + Clone, name: &str) -> IdempotencyLayer<Arc<dyn Store>> {
    let layer = layer_on(&(Arc::new(store) as Arc<dyn Store>)).scope(caller).wait(PATIENCE);
    if name == "strict_form" { layer.strict_form("key") } else { layer.form("key") }
}

fn in_memory(name: &str) -> IdempotencyLayer<Arc<dyn Store>> {
    preset(Arc::new(MemoryStore::new()), name)
}

/// Navigates to a path, and returns the status and the page.
async fn click(app: &Router, path: &str, form: &'static str) -> (u16, String) {
    let request = Request::post(path).header("accept", "text/html").body(Body::from(form));
    let (head, page) = app.clone().oneshot(request.unwrap()).await.unwrap().into_parts();
    (head.status.as_u16(), String::from_utf8(to_bytes(page, usize::MAX).await.unwrap().into()).unwrap())
}

#[tokio::test]
async fn each_preset_has_its_rules_on_every_store() {
    let store = Arc::new(Faulty::new(fresh_store()));
    for (name, changed_values) in [("form", 201), ("strict_form", 400)] {
        // The duplicates reach another instance, which knows the first submission only from the store.
        let owner = EchoShop::open(preset(store.clone(), name)).await;
        let other = EchoShop::open(preset(store.clone(), name)).await;
        let seconds = [
            ("POST", "/save", 1, 201),
            ("POST", "/save", 2, changed_values),
            ("POST", "/save?item=2", 1, changed_values),
            ("POST", "/delete", 1, 400),
            ("PATCH", "/save", 1, 400),
        ];
        for (run, (method, path, amount, expected)) in (1..).zip(seconds) {
            let form = |amount| format!("key={name}-{run}&amount={amount}");
            let first = tokio::spawn(owner.send("POST", "/save", &[HOLD], &form(1)));
            owner.runs.reach(run).await;
            let reads = || store.calls(Operation::Claim) + store.calls(Operation::Lookup);
            let before = reads();
            let second = tokio::spawn(other.send(method, path, &[], &form(amount)));
            // After its claim and a lookup, the duplicate calls the store again only if it has found the first running.
            eventually(|| reads() >= before + 3).await;
            owner.gate.notify_one();
            assert_eq!(first.await.unwrap().status, 201);
            assert_eq!(second.await.unwrap().status, expected, "{name}: {method} {path} {amount}");
        }
        assert_eq!(other.runs.total(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn just_after_the_first_response_a_navigation_has_the_same_rules() {
    for (name, changed_values) in [("form", 200), ("strict_form", 400)] {
        let (log, _guard) = Log::start();
        let app = Router::new().fallback(async || ()).layer(in_memory(name));
        for _ in 0..2 {
            assert_eq!(click(&app, "/save", "key=k&amount=1").await.0, 200);
        }
        assert_eq!(click(&app, "/delete", "key=k&amount=1").await.0, 400);
        assert_eq!(log.events("form_changes_ignored", &[]).len(), 0);
        assert_eq!(click(&app, "/save", "key=k&amount=2").await.0, changed_values);
        assert_eq!(log.events("form_changes_ignored", &["WARN"]).len(), usize::from(name == "form"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_knows_no_path_so_only_form_replays_its_response_and_logs_that() {
    for (name, expected) in [("form", 200), ("strict_form", 400)] {
        let (log, _guard) = Log::start();
        let started = Arc::new(Notify::new());
        let signal = Arc::clone(&started);
        let recover = async move |attempt: Attempt, (): ()| {
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
            signal.notify_one();
            sleep(SECOND).await;
        };
        let pay = async |attempt: Attempt| -> Result<(), StepError<StatusCode>> {
            attempt.decide("order", async || Ok(())).await?;
            attempt.step("charge", async |_| Err(StatusCode::BAD_GATEWAY)).await
        };
        let app = Router::new().fallback(pay).layer(in_memory(name).resumable().recover_from("order", recover));
        assert_eq!(click(&app, "/pay", "key=k").await.0, 502);
        timeout(3600 * SECOND, started.notified()).await.unwrap();
        assert_eq!(click(&app, "/other", "key=k").await.0, expected);
        assert_eq!(log.events("form_changes_ignored", &["WARN"]).len(), usize::from(name == "form"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_double_click_through_a_redirect_gets_the_link_unless_that_route_is_unguarded() {
    let redirect = post(async || Redirect::temporary("/pay"));
    let app = Router::new()
        .route("/pay", post(async || Redirect::to("/thanks")))
        .route("/guarded", redirect.clone())
        .route_layer(in_memory("form"))
        .route("/open", redirect);
    for (path, expected) in [("/guarded", 307), ("/pay", 303), ("/open", 307), ("/pay", 303)] {
        assert_eq!(click(&app, path, "key=k").await.0, expected);
    }
    let (status, page) = click(&app, "/guarded", "key=k").await;
    assert!(status == 400 && page.contains(r#"href="/thanks""#), "{status} {page}");
}

#[tokio::test(start_paused = true)]
async fn a_strict_form_inside_a_lenient_layer_is_reported() {
    for (outer, inner, warnings) in [("form", "strict_form", 1), ("strict_form", "strict_form", 0), ("form", "form", 0)]
    {
        let (log, _guard) = Log::start();
        let store = Arc::new(MemoryStore::new());
        let app = Router::new().fallback(async || ()).layer(preset(store.clone(), inner)).layer(preset(store, outer));
        assert_eq!(click(&app, "/", "key=k").await.0, 200);
        assert_eq!(log.events("inner_options_ignored", &["strict_form"]).len(), warnings, "{inner} in {outer}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_submission_for_another_tenant_is_no_second_click() {
    let app = Router::new().fallback(async || ()).layer(in_memory("form"));
    for (tenant, form, expected) in [
        ("acme", "key=k&amount=1", 200),
        ("globex", "key=k&amount=1", 400),
        ("globex", "key=k&amount=2", 400),
        ("acme", "key=k&amount=2", 200),
    ] {
        let request = Request::post("/save").header("accept", "text/html").header("x-tenant-id", tenant);
        let response = app.clone().oneshot(request.body(Body::from(form)).unwrap()).await.unwrap();
        assert_eq!(response.status(), expected, "{tenant}: {form}");
    }
}
