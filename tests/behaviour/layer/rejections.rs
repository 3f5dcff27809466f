//! What a rejection tells outer layers and the log if the handler has already run.

use support::{log::Log, prelude::*};
use tower_idempotency::{KeyStatus, store::StoreError};

fn request() -> Request<String> {
    Request::post("/pay").header("idempotency-key", "k").body(String::new()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_does_not_release_a_key_whose_handler_has_timed_out_in_an_inner_one() {
    let inner = IdempotencyLayer::new(MemoryStore::new()).run_timeout(Duration::from_secs(1));
    let outer = IdempotencyLayer::new(MemoryStore::new());
    let response = pay(&Charges::held(), &inner).layer(outer.clone()).oneshot(request()).await.unwrap();
    assert_eq!(response.status(), 503);
    assert!(matches!(outer.status(&record("k")).await.unwrap(), KeyStatus::Interrupted));
}

#[tokio::test]
async fn the_rejection_for_a_failed_commit_has_its_cause_and_counts_as_an_interruption() {
    let ledger = Ledger::new();
    ledger.plan(Trouble::FailBefore);
    let write = post(async |attempt: Attempt| attempt.transaction::<Pen>().unwrap().write("charge"));
    let app = Router::new().route("/pay", write).layer(IdempotencyLayer::transactional(ledger));
    let response = app.oneshot(request()).await.unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.extensions().get::<StoreError>().is_some_and(StoreError::is_unavailable));
    assert_eq!(response.extensions().get(), Some(&Outcome::Interrupted));
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_key_was_taken_over_is_not_logged_as_a_duplicate() {
    let store = Arc::new(MemoryStore::new());
    let layer = IdempotencyLayer::new(Arc::clone(&store)).recommended().scope(|_| Some("tenant".into()));
    let (log, _guard) = Log::start();
    let charges = Charges::held();
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    take_over_id(&store, &support::calls::id("k")).await;
    assert_eq!(first.end().await.problem(), "in-flight");
    assert_eq!(log.events("duplicate_rejected", &[]), [""; 0]);

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "in-flight");
    assert_eq!(log.events("duplicate_rejected", &["WARN"]).len(), 1);
}
