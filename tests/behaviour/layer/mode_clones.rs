//! The clones of one configured layer serve all three modes.

use support::{charges::post_to, log::Log, prelude::*};

fn configure(layer: IdempotencyLayer<Ledger>) -> IdempotencyLayer<Ledger> {
    layer.recommended().require_key().scope(|_| Some("tenant".into()))
}

fn behind(layer: IdempotencyLayer<Ledger>, handler: axum::routing::MethodRouter) -> Router {
    Router::new().route("/pay", handler).route_layer(layer)
}

#[tokio::test]
async fn a_clone_with_transactions_has_the_defaults_of_the_constructor() {
    let rules = |layer: IdempotencyLayer<Ledger>| format!("{layer:?}").split_once("policy:").unwrap().1.to_owned();
    let ledger = Ledger::new();
    let plain = configure(IdempotencyLayer::new(ledger.clone()));
    let by_constructor = rules(configure(IdempotencyLayer::transactional(ledger)));
    assert_eq!(rules(plain.clone().with_transactions()), by_constructor);
    assert_ne!(rules(plain), by_constructor);
}

#[tokio::test]
async fn only_the_clone_has_a_transaction_and_its_retry_after_a_failed_commit_writes_once() {
    let ledger = Ledger::new();
    let plain = configure(IdempotencyLayer::new(ledger.clone()));
    let write = post(async |attempt: Attempt| match attempt.transaction::<Pen>() {
        Ok(pen) => Ok(pen.write("charge")),
        Err(_) => Err(StatusCode::FORBIDDEN),
    });
    let transactional = behind(plain.clone().with_transactions(), write.clone());
    assert_eq!(post_to(&behind(plain, write), &[], "").await.status, 403);

    ledger.plan(Trouble::FailBefore);
    assert_eq!(post_to(&transactional, &[], "").await.status, 503);
    twice(|| post_to(&transactional, &[], "")).await;
    assert_eq!(ledger.entries(), ["charge"]);
}

#[tokio::test(start_paused = true)]
async fn one_drain_waits_for_the_runs_of_all_modes() {
    let plain = configure(IdempotencyLayer::new(Ledger::new()));
    let charges = Charges::held();
    let mut running = Vec::new();
    for (key, layer) in
        [("a", plain.clone()), ("b", plain.clone().with_transactions()), ("c", plain.clone().resumable())]
    {
        running.push(charges.begin(charge(&layer, key, &charges)).await);
    }
    assert_eq!(plain.drain(Duration::from_secs(1)).await, 3);
    charges.let_go(3);
    assert_eq!(plain.drain(PATIENCE).await, 0);
}

#[tokio::test]
async fn guard_keyless_warns_if_its_clone_already_requires_a_key() {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let _overridden_on_purpose = layer.clone().guard_keyless().require_key();
    assert_eq!(log.events("guard_keyless_ignored", &[]), [""; 0]);
    let _ignored = layer.require_key().guard_keyless();
    assert_eq!(log.events("guard_keyless_ignored", &["WARN"]).len(), 1);
}
