//! Configuration mistakes cause errors, and receipts work through store wrappers.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use support::{
    calls::{id, told},
    hooks::{Hooked, Hooks},
    sql::{KINDS, Kind},
};
use tower_idempotency::{
    Attempt, CachedStore, EncryptedStore, EncryptionKeys, MemoryStore, OnOutage, Once, OnceError, Receipt, Rejection,
    StepError, Store,
    store::StoreError,
    testing::{Fault, Faulty, Operation},
};

use super::app::{ReceiptShop, layer, send};

/// Runs one transaction, and returns its result or the text of its error.
async fn run<F>(store: impl Store, work: impl FnOnce(Receipt<String>) -> F + Send + 'static) -> String
where
    F: Future<Output = sqlx::Result<String>> + Send + 'static,
{
    let once = Once::from(layer(Arc::new(store) as Arc<dyn Store>).on_outage(OnOutage::Proceed));
    let job = once.key("tenant", "k").run(async |attempt| attempt.commit_once("charge", work).await);
    match job.detailed().await.map_err(|failure| (failure.error, failure.cause)) {
        Ok(ran) => ran.into_result(),
        Err((OnceError::Failed(StepError::Store(error)), _)) => told(&error),
        Err((OnceError::Failed(error), _)) => error.to_string(),
        Err((OnceError::Refused(Rejection::RecordDamaged), Some(cause))) => told(&cause),
        Err(other) => panic!("{other:?}"),
    }
}

pub(super) async fn pay(store: impl Store, shop: &ReceiptShop) -> String {
    let shop = shop.clone();
    run(store, async move |receipt| shop.charge("paid", receipt).await).await
}

#[track_caller]
pub(super) fn says(text: String, words: &str) {
    assert!(text.contains(words), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_table_for_receipts_nothing_runs_until_the_migration() {
    for kind in KINDS {
        let shop = ReceiptShop::without_receipts(*kind).await;
        says(pay(MemoryStore::new(), &shop).await, "SQL store");
        says(pay(shop.store.clone(), &shop).await, "migrate_receipts");
        shop.pool.run("create table idempotency_keys_receipts (other int)").await;
        shop.pool.store().migrate_receipts().await.unwrap_err();
        shop.pool.run("drop table idempotency_keys_receipts").await;
        try_join_all((0..3).map(async |_| shop.pool.store().migrate_receipts().await)).await.unwrap();
        shop.store.check().await.unwrap();
        assert_eq!(pay(shop.store.clone(), &shop).await, "paid");
        assert_eq!(shop.charges().await, ["paid"]);
    }
}

#[tokio::test]
async fn resumable_work_needs_the_table_for_receipts_for_a_step_but_not_for_a_decision() {
    let shop = ReceiptShop::without_receipts(*KINDS.last().unwrap()).await;
    let handler = async |attempt: Attempt| {
        attempt.decide("price", async || Ok::<_, ()>(5)).await.unwrap();
        let charged = attempt.step("charge", async |_| Ok::<_, ()>(())).await;
        assert!(matches!(charged, Err(StepError::NoReceipt(_))), "{charged:?}");
    };
    assert_eq!(send(shop.layer().resumable(), "k", handler).await, 503);
}

/// A custom store that fails when it is asked whether it keeps receipts.
#[derive(Debug)]
struct Unsure(MemoryStore, fn(&'static str) -> StoreError);

#[async_trait]
impl Hooks for Unsure {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        Err(self.1("the table of receipts cannot be used"))
    }
}

#[tokio::test]
async fn a_store_that_rejects_receipts_is_a_configuration_error_and_an_outage_is_not() {
    for (error, is_mistake) in [(StoreError::rejected as fn(_) -> _, true), (StoreError::unavailable, false)] {
        let store: Arc<dyn Store> = Arc::new(Hooked(Unsure(MemoryStore::new(), error)));
        let work = async |attempt: Attempt| attempt.commit_once("charge", async |_| Ok::<_, ()>(())).await;
        match Once::from(layer(store)).key("tenant", "k").run(work).await {
            Err(OnceError::Failed(StepError::NoReceipt(_))) if is_mistake => {}
            Err(OnceError::Failed(StepError::Store(_))) if !is_mistake => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_in_the_work_is_an_error_and_the_corrected_work_serves_the_key() {
    for (shop, elsewhere) in ReceiptShop::each().await.zip(ReceiptShop::each().await) {
        let store = || shop.store.clone();
        says(run(store(), async |_| Ok(String::new())).await, "`Receipt::statement`");
        says(run(store(), async |receipt| Ok(receipt.statement(&String::new()).sql)).await, "not executed");
        for (length, words) in [(1, "not committed"), (2 << 20, "too large")] {
            let forgetful = shop.clone();
            let forget_commit = async move |receipt: Receipt<String>| {
                forgetful
                    .begin("lost")
                    .await?
                    .execute(receipt.statement(&"x".repeat(length)))
                    .await
                    .map(|()| String::new())
            };
            says(run(store(), forget_commit).await, words);
            if shop.pool.kind() == Kind::Postgres {
                // Waits for the rollback, which sqlx sends in the background.
                shop.pool.run("select 1 from idempotency_keys for update").await;
            }
        }
        // The databases of one MySQL server share transactions, so there it would be no mistake.
        if shop.pool.kind() != Kind::MySql {
            let words = if shop.pool.kind() == Kind::Postgres { "another database" } else { "NOT NULL" };
            says(pay(store(), &elsewhere).await, words);
        }
        let down = Faulty::new(store());
        down.fail_all(Operation::Claim, Fault::BeforeEffect);
        says(pay(down, &shop).await, "no record");
        assert_eq!(pay(store(), &shop).await, "paid");
        assert_eq!((shop.charges().await.len(), elsewhere.charges().await.len()), (1, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_are_encrypted_and_pass_through_the_cache() {
    for shop in ReceiptShop::each().await {
        let wrapped =
            |key| CachedStore::new(EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [key; 32])));
        let unread = Faulty::new(wrapped(1));
        unread.fail_all(Operation::Lookup, Fault::BeforeEffect);
        says(pay(unread, &shop).await, "injected");
        shop.pool.run("update idempotency_keys set response_body = null").await;
        let token = shop.store.lookup(&id("k")).await.unwrap().unwrap().token;
        assert!(shop.store.receipts(&id("k"), token).await.unwrap().unwrap()[0].is_sealed());
        says(pay(wrapped(2), &shop).await, "encrypted");
        says(pay(shop.store.clone(), &shop).await, "encrypted");
        assert_eq!(pay(wrapped(1), &shop).await, "paid");
        assert_eq!(shop.charges().await, ["paid"]);
    }
}

#[cfg(all(feature = "mysql", feature = "postgres"))]
#[tokio::test(flavor = "multi_thread")]
async fn a_store_opens_from_a_url_or_says_why_not() {
    use support::postgres::Server;
    use tower_idempotency::{MySqlStore, PostgresStore};

    for shop in ReceiptShop::servers().await {
        let (store, error): (Arc<dyn Store>, _) =
            match (MySqlStore::connect(&shop.url).await, PostgresStore::connect(&shop.url).await) {
                (Ok(store), Err(error)) => (Arc::new(store), error),
                (Err(error), Ok(store)) => (Arc::new(store), error),
                both => panic!("{both:?}"),
            };
        says(told(&error), "://");
        assert_eq!(pay(store, &shop).await, "paid");
    }
    let absent = Server::shared().url() + "_absent";
    says(told(&PostgresStore::connect(&absent).await.unwrap_err()), "does not exist");
}
