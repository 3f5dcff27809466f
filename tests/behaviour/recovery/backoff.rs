//! The recovery scan backs off only in a layer that has nothing to do with steps.

use std::sync::atomic::Ordering::SeqCst;

use axum::{Router, routing::post};
use http::StatusCode;
use support::log::Log;
use tower::Layer as _;
use tower_idempotency::{
    StepError, Verdict,
    testing::{Fault, Faulty, Operation},
};

use super::{app::*, paged::Paged};
use crate::helpers::post_boxed;

type Counted = Arc<support::hooks::Hooked<Paged<Arc<MemoryStore>>>>;
type Layer = IdempotencyLayer<Counted>;

/// With paused time, this passes only when all tasks are idle.
const MOMENT: Duration = Duration::from_millis(10);

/// The numbers of the listings that fail. A test reaches them only by setting the count.
const FAILING: std::ops::Range<usize> = 10_000..10_005;

fn counted(memory: &Arc<MemoryStore>) -> Counted {
    let mut store = Paged::new(memory.clone(), 1000);
    store.fails = |call| FAILING.contains(&call);
    Arc::new(store)
}

async fn scans_in(time: Duration, store: &Counted) -> usize {
    let before = store.pages.load(SeqCst);
    sleep(time).await;
    store.pages.load(SeqCst) - before
}

/// Returns a layer whose scan has backed off, and will next wake in 50 minutes.
async fn backed_off(memory: &Arc<MemoryStore>) -> (Layer, Counted) {
    backed_off_with(layer, memory).await
}

async fn backed_off_with(new_layer: fn(Counted) -> Layer, memory: &Arc<MemoryStore>) -> (Layer, Counted) {
    // The tasks of an earlier case have to end first, or this layer would wake at their times.
    sleep(MOMENT).await;
    let store = counted(memory);
    let layer = new_layer(store.clone()).recommended();
    browse(&layer, "first").await;
    sleep(2 * HOUR + 10 * MINUTE + MINUTE / 2).await;
    assert_eq!(scans_in(HOUR, &store).await, 1);
    (layer, store)
}

async fn assert_keeps_pace(store: &Counted, case: &str) {
    sleep(3 * HOUR + MINUTE / 4).await;
    assert_eq!(scans_in(HOUR, store).await, 60, "{case}");
}

async fn assert_wakes(store: &Counted, case: &str, cause: impl Future) {
    let before = store.pages.load(SeqCst);
    cause.await;
    sleep(MOMENT).await;
    assert_eq!(store.pages.load(SeqCst), before + 1, "{case}");
    assert_keeps_pace(store, case).await;
}

async fn charge(attempt: Attempt) -> Result<(), StepError<StatusCode>> {
    attempt.step("charge", async |_| Ok(())).await
}

/// Lets another process, which does not scan, interrupt a run. With the key `idle`, that run has no step.
async fn crash(memory: &Arc<MemoryStore>, key: &str) {
    pay(&rerunning(memory.clone()).recommended().without_search().without_purge(), key).await;
}

fn warnings(log: &Log) -> usize {
    log.events("steps_overdue", &["WARN"]).len()
}

#[tokio::test(start_paused = true)]
async fn the_scan_stays_backed_off_under_traffic() {
    let (layer, store) = backed_off(&Arc::default()).await;
    let mut scans = 0;
    for key in 0..120 {
        browse(&layer, &key.to_string()).await;
        scans += scans_in(MINUTE, &store).await;
    }
    assert_eq!(scans, 2);
}

#[tokio::test(start_paused = true)]
async fn each_option_for_unfinished_work_keeps_the_pace_also_on_a_later_clone() {
    type Setter = fn(Layer) -> Layer;
    let setters: [(&str, Setter); 6] = [
        ("resumable", Layer::resumable),
        ("recover", |layer| refunding(layer, "payments").0),
        ("recover_from", |layer| layer.recover_from("order", async |_, (): ()| StatusCode::OK)),
        ("recover_after", |layer| layer.recover_after(5 * MINUTE)),
        ("Refuse", |layer| layer.on_abandoned(OnAbandoned::Refuse)),
        ("ask", |layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun))),
    ];
    for (name, set) in setters {
        let store = counted(&Arc::default());
        let own = set(layer(store.clone()).recommended());
        browse(&own, "first").await;
        assert_keeps_pace(&store, name).await;
        drop(own);

        let (layer, store) = backed_off(&Arc::default()).await;
        let clone = set(layer.clone());
        assert_wakes(&store, name, browse(&clone, "second")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_once_follows_the_same_rules() {
    type Setter = fn(Once) -> Once;
    let setters: [(Setter, usize); 5] = [
        (|once| once, 1),
        (Once::resumable, 60),
        (|once| once.recover("payments", async |_| Ok(())), 60),
        (|once| once.recover_after(5 * MINUTE), 60),
        (|once| once.on_abandoned(OnAbandoned::Refuse), 60),
    ];
    for (set, scans) in setters {
        let store = counted(&Arc::default());
        let once = set(Once::new(store.clone()).recommended());
        once.key("shop", "first").run(async |_| Ok::<_, ()>(0)).await.unwrap();
        sleep(3 * HOUR + MINUTE / 2).await;
        assert_eq!(scans_in(HOUR, &store).await, scans);
        once.key("shop", "second").run(charge).await.unwrap();
        assert_keeps_pace(&store, "after a step").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_only_watches_keeps_the_pace() {
    let store = counted(&Arc::default());
    let layer = layer(store.clone()).recommended();
    let _service = layer.layer(());
    assert!(!is_completed(&layer, "k").await);
    assert_keeps_pace(&store, "without a request").await;
}

#[tokio::test(start_paused = true)]
async fn the_first_step_restores_the_pace_at_once_and_for_good() {
    let (layer, store) = backed_off_with(rerunning, &Arc::default()).await;
    let app = Router::new().route("/", post_boxed(charge)).route_layer(layer);
    assert_wakes(&store, "a step", send(&app, "k")).await;
}

#[cfg(feature = "sqlite")]
#[tokio::test(start_paused = true)]
async fn the_first_commit_restores_the_pace() {
    let folder = support::sqlite::Folder::new();
    tokio::time::resume();
    let pool = folder.pool().await;
    let sqlite = support::sqlite::patient(pool.clone());
    sqlite.migrate_receipts().await.unwrap();
    // The layer around the commit has the scan, because a scan of SQLite would not run on a paused clock.
    let once = Once::new(sqlite).store_timeout(PATIENCE);
    tokio::time::pause();
    let (layer, store) = backed_off(&Arc::default()).await;
    let book = async move |attempt: Attempt| attempt.commit("book", &pool, async |_| Ok::<_, sqlx::Error>(())).await;
    let handler = async move |_| assert!(once.key("shop", "booking").run(book).await.is_ok());
    let app = Router::new().route("/", post_boxed(handler)).route_layer(layer);
    tokio::time::resume();
    assert_eq!(send(&app, "k").await.0, 200);
    tokio::time::pause();
    assert_keeps_pace(&store, "a commit").await;
}

#[tokio::test(start_paused = true)]
async fn a_step_of_a_nested_run_restores_the_pace_but_the_nested_run_alone_does_not() {
    for is_spawned in [false, true] {
        let memory = Arc::default();
        let (layer, store) = backed_off(&memory).await;
        let once = Once::new(memory);
        let handler = async move |outer: Attempt| {
            let key = outer.key().as_str().to_owned();
            let has_step = key == "with-step";
            let work = async move |attempt| if has_step { charge(attempt).await } else { Ok(()) };
            let nested = once.key("nested", key).run(work);
            let ran = if is_spawned { tokio::spawn(nested).await.unwrap() } else { nested.await };
            assert!(ran.is_ok());
        };
        let app = Router::new().route("/", post_boxed(handler)).route_layer(layer);
        assert_eq!(send(&app, "without-step").await.0, 200);
        assert_eq!(scans_in(HOUR, &store).await, 1);
        assert_wakes(&store, "a nested step", send(&app, "with-step")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_within_stacked_layers_restores_the_pace_of_either() {
    for is_inner in [false, true] {
        let memory = Arc::default();
        let (scanning, store) = backed_off_with(rerunning, &memory).await;
        let other = rerunning(counted(&memory));
        let (inner, outer) = if is_inner { (scanning, other) } else { (other, scanning) };
        let app = Router::new().route("/", post_boxed(charge)).route_layer(inner).route_layer(outer);
        assert_wakes(&store, if is_inner { "inner" } else { "outer" }, send(&app, "k")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_work_of_another_process_is_reported_within_an_hour_and_restores_the_pace() {
    let (log, _guard) = Log::start();
    let memory = Arc::default();
    let (_layer, store) = backed_off(&memory).await;
    crash(&memory, "k").await;
    sleep(HOUR).await;
    assert_eq!(warnings(&log), 1);
    assert_eq!(pay(&layer(memory).recommended().without_search(), "k").await.0, 201);
    assert_keeps_pace(&store, "after the finding is gone").await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_finds_a_step_restores_the_pace() {
    let memory = Arc::default();
    let (layer, store) = backed_off(&memory).await;
    crash(&memory, "k").await;
    assert_wakes(&store, "a retry", browse(&layer, "k")).await;
}

#[tokio::test(start_paused = true)]
async fn a_nested_once_that_has_had_a_step_before_restores_the_pace_too() {
    let memory = Arc::default();
    let (layer, store) = backed_off(&memory).await;
    let once = Once::new(memory);
    once.key("shop", "earlier").run(charge).await.unwrap();
    let handler = async move |_| assert!(once.key("shop", "nested").run(charge).await.is_ok());
    let app = Router::new().route("/", post_boxed(handler)).route_layer(layer);
    assert_wakes(&store, "a nested step", send(&app, "k")).await;
}

#[tokio::test(start_paused = true)]
async fn an_operator_who_resumes_a_key_restores_the_pace() {
    let memory = Arc::default();
    let (layer, store) = backed_off(&memory).await;
    crash(&memory, "k").await;
    assert_wakes(&store, "resume", layer.resume(&id("k"))).await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_record_without_steps_does_not_prevent_the_backoff() {
    let memory = Arc::default();
    crash(&memory, "idle").await;
    let (_layer, store) = backed_off(&memory).await;
    assert!(store.listed.lock().unwrap().contains(&"idle".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_a_crashed_step_is_reported_as_soon_as_its_long_lease_has_ended() {
    let (log, _guard) = Log::start();
    let memory = Arc::new(MemoryStore::new());
    let dying = Arc::new(Faulty::new(memory.clone()));
    let before = rerunning(dying.clone()).recommended().lease(35 * MINUTE).without_search();
    let hang =
        async |attempt: Attempt| attempt.step("charge", |_| std::future::pending::<Result<(), StatusCode>>()).await;
    let app = Router::new().route("/", post(hang)).route_layer(before);
    tokio::time::timeout(MOMENT, send(&app, "k")).await.unwrap_err();
    dying.fail_all(Operation::Renew, Fault::BeforeEffect);

    let after = layer(memory).recommended().lease(35 * MINUTE);
    browse(&after, "first").await;
    sleep(37 * MINUTE).await;
    assert_eq!(warnings(&log), 1);
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_fails_is_repeated_each_minute_until_it_succeeds() {
    let (_layer, store) = backed_off(&Arc::default()).await;
    store.pages.store(FAILING.start, SeqCst);
    assert_eq!(scans_in(49 * MINUTE, &store).await, 0);
    // After three failures the scan skips ahead, so a second listing is needed for a whole pass.
    assert_eq!(scans_in(6 * MINUTE, &store).await, FAILING.len() + 2);
    sleep(2 * HOUR).await;
    assert_eq!(scans_in(HOUR, &store).await, 1);
}
