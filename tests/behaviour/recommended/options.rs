//! The wait that `recommended` turns on, and how it combines with other options.

use std::{future::pending, panic::AssertUnwindSafe};

use futures_util::future::{FutureExt, join_all};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tower_idempotency::{
    Fingerprinter, KeySource, Once, OnceError, Ran, Rejection,
    store::{Claim, Claimed, Lease, Token},
    testing::{Faulty, Operation},
};

use super::app::*;

type Layer = IdempotencyLayer<MemoryStore>;
type Options = fn(Layer) -> Layer;

/// Returns two layers, with the options before and after `recommended`.
fn both_orders(options: Options) -> [Layer; 2] {
    let new = || IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into()));
    [options(new()).recommended(), options(new().recommended())]
}

fn hanging(layer: Layer) -> Router {
    Router::new().route("/", post(pending::<()>)).route_layer(layer)
}

#[test]
fn without_a_scope_it_fails_at_start_up_and_names_the_cures() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).recommended();
    let panic = std::panic::catch_unwind(AssertUnwindSafe(|| hanging(layer))).unwrap_err();
    let message = panic.downcast_ref::<&str>().unwrap();
    assert!(message.contains("scope_from") && message.contains(".scope(|_| Some("), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_waits_for_25_s_or_in_resumable_mode_for_longer_than_the_lease() {
    let cases: [(Options, u64); 5] = [
        (|layer| layer, 25),
        (|layer| layer.lease(Duration::from_secs(60)), 25),
        (|layer| layer.resumable(), 25),
        (|layer| layer.resumable().lease(Duration::from_secs(60)), 65),
        (|layer| layer.wait(Duration::from_secs(2)), 2),
    ];
    for (options, seconds) in cases {
        for app in both_orders(options).map(hanging) {
            let start = Instant::now();
            tokio::select! {
                biased;
                first = pay(&app, "k") => panic!("{first:?}"),
                duplicate = pay(&app, "k") => assert_eq!((duplicate.0, start.elapsed().as_secs()), (409, seconds)),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn in_resumable_mode_a_duplicate_outlasts_a_crash() {
    let store = Arc::new(MemoryStore::new());
    let layer = recommended(IdempotencyLayer::new(store.clone()), &Sessions::default()).resumable();
    assert_eq!(fate(&layer, true, 500).await, "interrupted");
    let record = store.lookup(&id("anna", "500")).await.unwrap().unwrap();
    let lease = Lease { term: Duration::from_secs(20), unsettled: Duration::MAX };
    let dead = Claim::new(Token::random(), record.fingerprint, lease).replacing(record.token);
    assert!(matches!(store.claim(&id("anna", "500"), &dead).await, Ok(Claimed::Acquired { .. })));
    let finish = async |attempt: Attempt| step(&attempt, "charge", &Runs::default()).await;
    assert_eq!(pay(&Router::new().route("/", post(finish)).route_layer(layer), "500").await, (200, false));
}

#[tokio::test(start_paused = true)]
async fn only_so_many_duplicates_wait_and_their_places_come_back() {
    let cases: [(Options, usize); 2] = [(|layer| layer, 1000), (|layer| layer.max_waiters(3), 3)];
    for (options, most) in cases {
        for layer in both_orders(options) {
            let app = Router::new().route("/", post(async || sleep(Duration::from_secs(1)).await)).route_layer(layer);
            for key in ["first", "second"] {
                let answers = join_all((0..most + 3).map(|_| pay(&app, key))).await;
                let count = |answer| answers.iter().filter(|other| **other == answer).count();
                assert_eq!([(200, false), (200, true), (409, false)].map(count), [1, most, 2]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_disconnects_gives_its_place_back() {
    let (open, opened) = watch::channel(false);
    let handler = async move || drop(opened.clone().wait_for(|is_open| *is_open).await);
    let app = Router::new().route("/", post(handler)).route_layer(in_memory().max_waiters(1));
    for _ in 0..3 {
        tokio::time::timeout(Duration::from_secs(1), pay(&app, "k")).await.unwrap_err();
    }
    open.send(true).unwrap();
    assert_eq!(pay(&app, "k").await, (200, true));
}

#[tokio::test]
async fn an_explicit_fingerprint_or_outcome_wins() {
    for layer in both_orders(|layer| layer.fingerprint(Fingerprinter::new().bytes())) {
        let app = responding(layer, false);
        pay(&app, "201").await;
        assert_eq!(order(&app, "201", "anna.1", r#"{"item":7,"amount":5}"#).await, (400, false));
    }
    for layer in both_orders(|layer| layer.outcome(|_| Outcome::Done)) {
        assert_eq!([fate(&layer, true, 500).await, fate(&layer, false, 422).await], ["stored"; 2]);
    }
}

#[tokio::test]
async fn an_outcome_function_keeps_the_rules_for_what_it_passes_on() {
    let options = |layer: Layer| {
        layer.outcome(|response| if response.status == 404 { Outcome::NothingDone } else { Outcome::of(response) })
    };
    for layer in both_orders(options) {
        let fates = [fate(&layer, false, 404).await, fate(&layer, false, 422).await, fate(&layer, true, 500).await];
        assert_eq!(fates, ["free", "free", "interrupted"]);
    }
}

#[tokio::test]
async fn it_does_not_weaken_a_webhook() {
    let webhook =
        |layer: Layer| layer.webhook("anna", KeySource::header("idempotency-key".parse().unwrap()), |_, _| true);
    for layer in both_orders(webhook) {
        for (has_step, status) in [(false, 500), (false, 400), (true, 500), (false, 404)] {
            assert_eq!(fate(&layer, has_step, status).await, "interrupted");
        }
        // Some senders drop an event after a 4xx, and this one is half done.
        assert_eq!(pay(&responding(layer.clone(), true), "422").await, (503, false));
        let app = responding(layer, false);
        assert_eq!([pay(&app, "200").await, order(&app, "200", "bert", "other").await], [(200, false), (200, true)]);
    }
}

#[tokio::test]
async fn it_does_not_weaken_agentic_commerce() {
    for layer in both_orders(|layer| layer.agentic_commerce(|_| Some("anna".into()))) {
        let app = responding(layer, false);
        for (status, is_stored) in [(422, true), (400, true), (500, false)] {
            pay(&app, &status.to_string()).await;
            assert_eq!(pay(&app, &status.to_string()).await, (status, is_stored));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_records_are_purged_until_the_layer_is_dropped() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = recommended(IdempotencyLayer::new(store.clone()), &Sessions::default());
    let app = responding(layer.retention(Duration::from_secs(2)), false);
    pay(&app, "201").await;
    assert_eq!(store.inner().len(), 1);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(store.inner().len(), 0);
    assert!((7..15).contains(&store.calls(Operation::Purge)), "one task, about once a minute");
    drop(app);
    eventually(|| Arc::strong_count(&store) == 1).await;
}

#[test]
fn the_purge_starts_on_whichever_runtime_serves_the_requests() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let app = responding(recommended(IdempotencyLayer::new(store.clone()), &Sessions::default()), false);
    for purges in 1..=2 {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            pay(&app, "201").await;
            eventually(|| store.calls(Operation::Purge) >= purges).await;
        });
    }
}

#[tokio::test(start_paused = true)]
async fn once_waits_for_its_own_work_within_a_bound_and_purges() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(store.clone()).max_waiters(1).recommended().retention(Duration::from_secs(2));
    let run = || once.key("jobs", "k").run(|_| sleep(Duration::from_secs(1)).map(Ok::<_, ()>));
    let ran = tokio::join!(biased; run(), run(), run());
    assert!(matches!(ran, (Ok(Ran::Now(())), Ok(Ran::Earlier(())), Err(OnceError::Refused(Rejection::InFlight)))));
    sleep(Duration::from_secs(600)).await;
    assert!(store.is_empty());
}

#[tokio::test]
async fn a_request_limit_is_not_raised_by_a_later_preset() {
    let id = KeySource::header("idempotency-key".parse().unwrap());
    let app = responding(in_memory().request_limit(1 << 20).webhook("anna", id, |_, _| true), false);
    let large = request("anna.1").header("idempotency-key", "200").body(vec![b' '; (1 << 20) + 1].into()).unwrap();
    assert_eq!(send(&app, large).await.status, 413);
}
