//! A receipt alone makes a record half done.

use std::{future::pending, time::Duration};

use tokio::sync::oneshot;
use tower_idempotency::{Attempt, KeyStatus, Once};

use super::app::Shop;
use crate::support::{calls::until, sqlite::PATIENCE};

fn instance(shop: &Shop) -> Once {
    let once = Once::new(shop.store.clone()).store_timeout(PATIENCE).lease(Duration::from_secs(1));
    once.recover("orders", async |attempt| Ok(attempt.step_result::<String>("debit").await?))
}

#[tokio::test]
async fn a_crash_after_a_receipt_is_recovered() {
    for shop in Shop::each().await {
        let (url, (committed, is_committed)) = (shop.url.clone(), oneshot::channel());
        // The end of its runtime is the crash.
        let crashed = tokio::task::spawn_blocking(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let shop = Shop::open(&url);
                tokio::spawn(instance(&shop).key("orders", "k").run(async move |attempt: Attempt| {
                    attempt.commit_once("debit", |receipt| shop.charge("anna", receipt)).await.unwrap();
                    committed.send(()).unwrap();
                    pending::<Result<(), ()>>().await
                }));
                is_committed.await.unwrap();
            });
        });
        crashed.await.unwrap();
        let once = instance(&shop).recover_after(Duration::from_millis(100));
        let id = once.key("orders", "k").id().unwrap();
        let is_recovered =
            || async { (once.status(&id).await.unwrap() == KeyStatus::Completed("anna".to_owned())).then_some(()) };
        until("the function stores the result of the receipt", is_recovered).await;
        assert_eq!(shop.charges().await, ["anna"]);
    }
}
