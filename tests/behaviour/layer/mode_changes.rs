//! A key that plain mode has blocked stays blocked when its route gets another mode, and no other key is blocked.

use std::panic::resume_unwind;

use support::{
    calls::id,
    charges::{crash, post_to},
    prelude::*,
};
use tower_idempotency::Settled;

type Layer = IdempotencyLayer<Arc<dyn Store>>;
type Options = fn(Layer) -> Layer;

const MINUTE: Duration = Duration::from_secs(60);

const BLOCKING: [Options; 4] = [
    |layer| layer,
    Layer::recommended,
    |layer| layer.on_abandoned(OnAbandoned::Refuse),
    |layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Refuse)),
];

fn new(store: impl Store) -> Layer {
    IdempotencyLayer::new(Arc::new(store) as Arc<dyn Store>).scope(|_| Some("tenant".into()))
}

/// Lets an instance with these options die in its handler, and waits until nothing can be alive.
async fn crash_in(store: &Ledger, options: Options) {
    crash(store, |link, charges| post_to(&pay(&charges, &options(new(link))), &[], "{}")).await;
    sleep(4 * MINUTE).await;
}

/// Returns whether a retry runs the handler. Otherwise it has to be blocked.
async fn runs(layer: &IdempotencyLayer<impl Store>) -> bool {
    let charges = Charges::free();
    let retry = post_to(&pay(&charges, layer), &[], "{}").await;
    if charges.runs.total() == 0 {
        assert_eq!(retry.problem(), "outcome-unknown");
    }
    charges.runs.total() > 0
}

#[tokio::test(start_paused = true)]
async fn a_blocked_key_stays_blocked_when_its_route_becomes_resumable_or_transactional() {
    for (number, options) in BLOCKING.into_iter().enumerate() {
        let store = Ledger::new();
        crash_in(&store, options).await;
        let transactional = IdempotencyLayer::transactional(store.clone()).scope(|_| Some("tenant".into()));
        let resumable = new(store.clone()).resumable();
        assert!(!runs(&resumable).await, "layer {number}");
        assert!(!runs(&resumable.clone().on_abandoned(OnAbandoned::Rerun)).await, "layer {number}");
        assert!(!runs(&transactional).await, "layer {number}");
        assert!(!runs(&transactional.recommended()).await, "layer {number}");

        assert_eq!(resumable.release(&id("k")).await.unwrap(), Settled::Done);
        assert!(runs(&resumable).await, "layer {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_key_without_a_scope_stays_blocked_in_transactional_mode() {
    let store = Ledger::new();
    crash(&store, |link, charges| post_to(&pay(&charges, &IdempotencyLayer::new(link)), &[], "{}")).await;
    sleep(4 * MINUTE).await;
    assert!(!runs(&IdempotencyLayer::transactional(store)).await);
}

#[tokio::test(start_paused = true)]
async fn the_shorter_lease_of_a_resumable_route_does_not_make_the_rejection_final_sooner() {
    let store = Ledger::new();
    crash(&store, |link, charges| post_to(&pay(&charges, &new(link)), &[], "{}")).await;
    let app = pay(&Charges::free(), &new(store).resumable());
    for (seconds, is_retryable) in [(149, true), (2, false)] {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(post_to(&app, &[], "{}").await.headers.contains_key("retry-after"), is_retryable);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_a_panic_has_blocked_stays_blocked_too() {
    let store = Ledger::new();
    let panics = axum::routing::post(async || -> () { resume_unwind(Box::new(())) });
    let app = Router::new().route("/pay", panics).layer(new(store.clone()));
    tokio::spawn(post_to(&app, &[], "{}")).await.unwrap_err();
    assert!(!runs(&new(store).resumable()).await);
}

#[tokio::test(start_paused = true)]
async fn a_failed_command_of_an_operator_leaves_the_key_blocked() {
    let store = Ledger::new();
    crash_in(&store, |layer| layer).await;
    let link = Arc::new(Faulty::new(store.clone()));
    link.fail_next(Operation::Complete, Fault::BeforeEffect);
    new(link).settle(&id("k"), &Response::new(Bytes::new())).await.unwrap_err();
    sleep(4 * MINUTE).await;
    assert!(!runs(&new(store).resumable()).await);
}

#[tokio::test(start_paused = true)]
async fn a_resumable_route_still_runs_a_key_that_no_plain_layer_has_blocked() {
    let rerunning: [Options; 2] = [Layer::resumable, |layer| layer.on_abandoned(OnAbandoned::Rerun)];
    for options in rerunning {
        let store = Ledger::new();
        crash_in(&store, options).await;
        assert!(runs(&new(store).resumable()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_resumed_key_does_not_pass_its_mark_on_to_the_resumable_run() {
    let store = Ledger::new();
    crash_in(&store, |layer| layer).await;
    assert_eq!(new(store.clone()).resume(&id("k")).await.unwrap(), Settled::Done);
    crash_in(&store, Layer::resumable).await;
    assert!(runs(&new(store).resumable()).await);
}

#[tokio::test(start_paused = true)]
async fn a_plain_route_that_declares_reruns_runs_a_blocked_key() {
    let store = Ledger::new();
    crash_in(&store, |layer| layer).await;
    assert!(runs(&new(store).on_abandoned(OnAbandoned::Rerun)).await);
}
