//! Work that continues in another task stays in its caller's span, with and without the feature `tracing`.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use axum::{body::Body, routing::MethodRouter};
use support::{log::Log, prelude::*};
use tower::Service;
use tower_idempotency::{Once, RunToEndLayer};
use tracing::{Instrument, Level, Subscriber, info_span, span::Id};
use tracing_subscriber::{
    filter::{Targets, filter_fn},
    fmt::{self, format::FmtSpan},
    layer::Context,
    prelude::*,
};

const SECOND: Duration = Duration::from_secs(1);

async fn work() -> Result<&'static str, Infallible> {
    sleep(2 * SECOND).await;
    tracing::error!("the gateway has failed");
    Ok("done")
}

/// Its background tasks start within the first request.
fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).recommended().scope(|_| Some("shop".into()))
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/", route).route_layer(layer())
}

fn request(key: &str) -> Request<Body> {
    Request::post("/").header("idempotency-key", key).body(Body::empty()).unwrap()
}

/// Drops a call before its work logs. With the feature `tracing`, only the level `info` adds the crate's own span.
async fn assert_keeps_the_span<F: Future>(mut call: impl FnMut(&str) -> F) {
    for (key, level, is_exported) in [("a", Level::WARN, false), ("b", Level::INFO, false), ("c", Level::WARN, true)] {
        let (log, _all) = Log::start();
        let lines = fmt::layer().with_span_events(FmtSpan::CLOSE).with_ansi(false).with_writer(log.clone());
        let filter = Targets::new().with_default(Level::INFO).with_target("tower_idempotency", level);
        // An exporter can see a span that the log hides.
        let exporter = fmt::layer().with_writer(std::io::sink).with_filter(filter_fn(move |_| is_exported));
        let subscriber = tracing_subscriber::registry().with(lines.with_filter(filter)).with(exporter);
        let _filtered = tracing::subscriber::set_default(subscriber);
        let closed = || log.lines(&["http{id=42}: ", "close"]).len();

        drop(timeout(SECOND, call(key).instrument(info_span!("http", id = 42))).await);
        assert_eq!(closed(), 0, "{}", log.text());
        sleep(3 * SECOND).await;
        assert_eq!(log.lines(&["http{id=42}", "the gateway has failed"]).len(), 1, "{}", log.text());
        assert_eq!(closed(), 1, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn an_axum_handler_keeps_its_span_with_and_without_run_to_end() {
    for app in [app(post(work)), app(post(work)).layer(RunToEndLayer)] {
        assert_keeps_the_span(|key| app.clone().oneshot(request(key))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_keeps_a_span_that_is_added_after_its_call() {
    let mut service = layer().layer(service_fn(async |_| work().await.map(|text| Response::new(Body::from(text)))));
    assert_keeps_the_span(|key| service.call(request(key))).await;
}

#[tokio::test(start_paused = true)]
async fn a_streamed_body_keeps_its_span() {
    let app = app(post(async || ([("content-type", "text/event-stream")], Body::from_stream(stream::once(work())))));
    assert_keeps_the_span(|key| app.clone().oneshot(request(key))).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_keeps_its_span() {
    let once = Once::new(MemoryStore::new());
    assert_keeps_the_span(|key| once.key("jobs", key).run(async |_| work().await.map(drop))).await;
}

#[tokio::test(start_paused = true)]
async fn a_finished_future_does_not_keep_its_span_open() {
    let (log, _guard) = Log::start();
    let mut job = Once::new(MemoryStore::new()).key("jobs", "k").run(async |_| work().await.map(drop));
    assert!((&mut job).instrument(info_span!("http", id = 42)).await.is_ok());
    assert_eq!(log.lines(&["http{id=42}: ", "close"]).len(), 1, "{}", log.text());
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn with_tracing_a_spawned_job_stays_in_the_span_in_which_it_was_created() {
    let (log, _guard) = Log::start();
    let job = || Once::new(MemoryStore::new()).key("jobs", "k").run(async |_| work().await.map(drop));
    assert!(tokio::spawn(info_span!("http", id = 42).in_scope(job)).await.unwrap().is_ok());
    assert_eq!(log.lines(&["http{id=42}", "the gateway has failed"]).len(), 1, "{}", log.text());
}

/// Once it is armed, it panics at one kind of call.
struct Panicking(&'static str, Arc<AtomicBool>);

impl Panicking {
    fn on(&self, call: &str) {
        assert!(call != self.0 || !self.1.load(SeqCst), "the subscriber panics, as the test asks for");
    }
}

impl<S: Subscriber> tracing_subscriber::Layer<S> for Panicking {
    fn on_enter(&self, _: &Id, _: Context<'_, S>) {
        self.on("enter");
    }

    fn on_exit(&self, _: &Id, _: Context<'_, S>) {
        self.on("exit");
    }

    fn on_close(&self, _: Id, _: Context<'_, S>) {
        self.on("close");
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_that_panics_after_a_disconnect_does_not_repeat_the_handler() {
    for call in ["enter", "exit", "close"] {
        let is_armed = Arc::new(AtomicBool::new(false));
        let subscriber = tracing_subscriber::registry().with(Panicking(call, Arc::clone(&is_armed)));
        let _guard = tracing::subscriber::set_default(subscriber);
        let app = app(post(work));
        timeout(SECOND, app.clone().oneshot(request("k")).instrument(info_span!("http"))).await.unwrap_err();
        is_armed.store(true, SeqCst);
        sleep(2 * SECOND).await;
        is_armed.store(false, SeqCst);
        assert!(app.oneshot(request("k")).await.unwrap().headers().contains_key("idempotent-replayed"), "{call}");
    }
}
