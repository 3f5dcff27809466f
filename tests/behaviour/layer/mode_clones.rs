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
    let write = post(async |attempt: Attempt| {
        let Ok(pen) = attempt.transaction::<Pen>() else { return StatusCode::FORBIDDEN };
        pen.write("charge");
        StatusCode::OK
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

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_that_the_clones_share_gets_the_transaction_of_the_transactional_one() {
    use support::sqlite::{self, Folder};
    use tower_idempotency::SqliteTransaction;

    let folder = Folder::new();
    let pool = folder.pool().await;
    let store = sqlite::patient(pool.clone());
    store.migrate_receipts().await.unwrap();
    sqlite::run(&pool, "create table orders (charge text)").await;
    let book = async |attempt: Attempt| {
        let charge: String = attempt.step_result("charge").await?.ok_or("no charge")?;
        let mut tx = attempt.transaction::<SqliteTransaction>()?.start().await?;
        sqlx::query("insert into orders values ($1)").bind(charge).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(Response::new(Bytes::new()))
    };
    let base = IdempotencyLayer::new(store).recommended().scope(|_| Some("tenant".into())).store_timeout(PATIENCE);
    let base = base.recover("orders", book).recover_after(Duration::from_millis(100));
    let charge_and_fail = post(async |attempt: Attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>("ch_1".to_owned())).await.unwrap();
        StatusCode::BAD_GATEWAY
    });
    let app = Router::new().route("/pay", charge_and_fail).route_layer(base.clone().with_transactions());
    // The scan prefers the options of the clone with the longest retention.
    let _other = pay(&Charges::free(), &base.resumable().retention(support::calls::DAY * 30));

    assert_eq!(post_to(&app, &[], "").await.status, 502);
    eventually_asked(async || sqlite::number(&pool, "select count(*) from orders").await == 1).await;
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
