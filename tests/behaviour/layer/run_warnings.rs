//! A run that ends badly logs one warning. The README's test command runs these tests without the feature `tracing`,
//! and `just test` runs them with it.

use std::future::pending;

use axum::{response::IntoResponse, routing::MethodRouter};
use support::{log::Log, prelude::*};
use tower_idempotency::Once;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a stream whose last event is produced after the layer has returned the response.
fn events(last: impl Future<Output = Result<&'static str, &'static str>> + Send + 'static) -> impl IntoResponse {
    let events = stream::iter([Ok("data: 1\n\n")]).chain(stream::once(sleep(5 * SECOND).then(|()| last)));
    ([("content-type", "text/event-stream")], axum::body::Body::from_stream(events))
}

fn plain(store: impl Store) -> IdempotencyLayer<Arc<dyn Store>> {
    IdempotencyLayer::new(Arc::new(store))
}

/// Sends one request, and counts the warnings with this code.
async fn count(code: &str, layer: IdempotencyLayer<Arc<dyn Store>>, handler: MethodRouter) -> usize {
    let (log, _guard) = Log::start();
    let layer = layer.run_timeout(10 * SECOND).on_outage(OnOutage::Proceed);
    let request = Request::post("/").header("idempotency-key", "k").body(String::new()).unwrap();
    let response = Router::new().route("/", handler).route_layer(layer.clone()).oneshot(request).await.unwrap();
    let _ = response.into_body().collect().await;
    assert_eq!(layer.drain(10 * PATIENCE).await, 0);
    log.events(code, &["WARN", &record("k").key_hash()]).len()
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_run_is_logged_once_whatever_its_client_gets() {
    let cancels_a_step = async |attempt: Attempt| {
        let _ = timeout(SECOND, attempt.step("charge", |_| pending::<Result<(), ()>>())).await;
        StatusCode::CONFLICT
    };
    for (name, handler) in [
        ("its own response", post(async || (Outcome::Interrupted, ()))),
        ("a broken stream", post(async || events(async { Err("the upstream has closed") }))),
        ("timed-out", post(pending::<()>)),
        ("a refused step", post(cancels_a_step)),
    ] {
        assert_eq!(count("run_abandoned", plain(MemoryStore::new()), handler).await, 1, "{name}");
    }
    let with_steps = plain(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun);
    assert_eq!(count("run_abandoned", with_steps, post(cancels_a_step)).await, 1, "not-committed");
}

#[tokio::test(start_paused = true)]
async fn a_response_that_the_store_lacks_is_logged_once_even_if_it_is_streamed() {
    for (operation, code) in [(Operation::Complete, "write_pending"), (Operation::Claim, "run_unprotected")] {
        for handler in [post(async || ()), post(async || events(async { Ok("data: 2\n\n") }))] {
            let store = Faulty::new(MemoryStore::new());
            store.fail_next(operation, Fault::BeforeEffect);
            assert_eq!(count(code, plain(store), handler).await, 1, "{code}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_superseded_run_is_logged_once_even_if_it_is_streamed() {
    for is_streamed in [false, true] {
        let store = Arc::new(MemoryStore::new());
        let shared = store.clone();
        let handler = post(async move || {
            let last = async move {
                answer_as_owner(&*shared, "k", take_over(&*shared, "k").await, "another run").await;
                Ok("data: 2\n\n")
            };
            if is_streamed { events(last).into_response() } else { last.await.into_response() }
        });
        assert_eq!(count("run_superseded", plain(store), handler).await, 1, "streamed: {is_streamed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_times_out_is_logged_once() {
    let (log, _guard) = Log::start();
    let once = Once::new(MemoryStore::new()).run_timeout(SECOND);
    once.key("jobs", "k").run(|_| pending::<Result<(), ()>>()).await.unwrap_err();
    assert_eq!(log.events("run_abandoned", &["WARN"]).len(), 1);
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn with_tracing_a_request_that_is_rejected_in_an_outage_is_not_logged_as_unprotected() {
    let (log, _guard) = Log::start();
    let (store, layer) = faulty();
    let layer = layer.on_outage(OnOutage::Proceed).max_runs(1);
    let charges = Charges::held();
    let _running = charges.begin(charge(&layer, "first", &charges)).await;
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(charge(&layer, "second", &charges).await.problem(), "too-many-runs");
    assert_eq!(log.events("run_unprotected", &[]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_warning_about_a_slow_run_says_what_run_timeout_repeats() {
    let (log, _guard) = Log::start();
    let once = Once::new(MemoryStore::new()).lease(30 * SECOND).run_timeout(600 * SECOND);
    let commits = Runs::default();
    for _ in 0..2 {
        let commits = commits.clone();
        let hang_after_the_commit = async move |_| {
            commits.count();
            pending::<Result<(), ()>>().await
        };
        once.key("jobs", "k").run(hang_after_the_commit).await.unwrap_err();
    }
    assert_eq!(commits.total(), 2);
    assert_ne!(log.events("run_slow", &["`run_timeout`", "as after a crash"]), [""; 0], "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn no_warning_promises_a_rerun_to_a_request_that_runs_at_most_once() {
    let (log, _guard) = Log::start();
    let (store, layer) = faulty();
    let layer = layer.lease(30 * SECOND).retention(600 * SECOND).run_timeout(300 * SECOND);
    assert_eq!(call(&layer, "slow", |_| pending()).await.unwrap().problem(), "timed-out");
    store.fail_all(Operation::Complete, Fault::BeforeEffect);
    charge(&layer, "unsaved", &Charges::free()).await;
    assert_eq!(layer.drain(700 * SECOND).await, 0);
    for code in ["run_slow", "write_given_up"] {
        assert_eq!(log.events(code, &["treated as after a crash"]).len(), 1, "{code}: {}", log.text());
    }
}

/// Only the features `tracing` and `metrics` follow a request to the end of its runtime.
#[cfg(feature = "full")]
#[test]
fn the_warning_about_a_shutdown_promises_no_rerun() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let (log, _guard) = Log::start();
    let charges = Charges::held();
    runtime.spawn(charge(&IdempotencyLayer::new(MemoryStore::new()), "k", &charges));
    runtime.block_on(charges.runs.reach(1));
    drop(runtime);
    assert_eq!(log.events("run_stopped_by_shutdown", &["treated as after a crash"]).len(), 1, "{}", log.text());
}
