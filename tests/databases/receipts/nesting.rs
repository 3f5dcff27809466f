//! A write in the run's transaction is never skipped after a rollback, whatever the write is nested in.

use std::sync::Arc;

use http::{Extensions, StatusCode};
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Once, Outcome, Scope};

use super::app::{PATIENCE, ReceiptShop, send};

async fn write(shop: ReceiptShop, attempt: Attempt) -> Result<(), String> {
    let mut extensions = Extensions::new();
    extensions.insert(attempt);
    shop.pool.write(&extensions, "insert into charges values ('nested')").await.map_err(|error| error.to_string())
}

/// Returns whether the nested part has reported a success.
async fn nest(within: &str, shop: ReceiptShop, attempt: Attempt, once: Once) -> bool {
    let (key, write) = (once.key("nested", within), write(shop.clone(), attempt.clone()));
    match within {
        "item" => attempt.item("payout", |_| write).await.is_ok(),
        "once" => key.run(|_| write).await.is_ok(),
        "spawned-once" => tokio::spawn(key.run(|_| write)).await.unwrap().is_ok(),
        "task-in-once" => key.run(async |_| tokio::spawn(write).await.unwrap()).await.is_ok(),
        "step-in-once" => key.run(async |inner| inner.step("payout", |_| write).await).await.is_ok(),
        "layer" => {
            let (inner, slot) =
                (IdempotencyLayer::new(MemoryStore::new()), Arc::new(std::sync::Mutex::new(Some(write))));
            send(inner, "k", move |_| slot.lock().unwrap().take().unwrap()).await == 200
        }
        "receipt" => {
            let work = async |receipt: tower_idempotency::Receipt<()>| {
                write.await?;
                // SQLite has one writer, so a refused statement is not even tried.
                let statement = receipt.statement(&());
                if statement.parameter.is_empty() {
                    return Err("refused".to_owned());
                }
                let mut tx = shop.pool.start("begin".to_owned()).await.unwrap();
                tx.execute(statement).await.unwrap();
                tx.commit().await.map_err(|error| error.to_string())
            };
            attempt.commit_once("payout", work).await.is_ok()
        }
        other => panic!("{other}"),
    }
}

/// The first attempt fails after the nested part. The later ones respond with 201, whatever that part says.
async fn three_attempts(shop: &ReceiptShop, within: &'static str) -> [u16; 3] {
    let (once, mut statuses) = (Once::new(MemoryStore::new()), [0; 3]);
    let layer = IdempotencyLayer::transactional(shop.store.clone()).scope(|_| Some(Scope::new("tenant")));
    for status in &mut statuses {
        let (shop, once) = (shop.clone(), once.clone());
        *status = send(layer.clone().store_timeout(PATIENCE), within, move |attempt| {
            let (shop, once) = (shop.clone(), once.clone());
            async move {
                assert_eq!(nest(within, shop, attempt.clone(), once).await, within == "item", "{within}");
                if attempt.is_rerun() {
                    (StatusCode::CREATED, Outcome::Done)
                } else {
                    (StatusCode::SERVICE_UNAVAILABLE, Outcome::Interrupted)
                }
            }
        })
        .await;
    }
    statuses
}

#[tokio::test(flavor = "multi_thread")]
async fn within_an_item_the_write_runs_again() {
    for shop in ReceiptShop::each().await {
        assert_eq!(three_attempts(&shop, "item").await, [503, 201, 201]);
        assert_eq!(shop.charges().await, ["nested"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn within_anything_that_outlives_the_rollback_it_is_refused_in_every_attempt() {
    for shop in ReceiptShop::each().await {
        for within in ["once", "spawned-once", "task-in-once", "step-in-once", "layer", "receipt"] {
            assert_eq!(three_attempts(&shop, within).await, [503; 3], "{within}");
        }
        assert!(shop.charges().await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nested_once_that_leaves_the_transaction_alone_runs_beside_it() {
    for shop in ReceiptShop::each().await {
        let (outer, own) = (Once::transactional(shop.store.clone()).store_timeout(PATIENCE), shop.clone());
        let ran = outer.key("tenant", "k").run(async move |attempt| {
            let inner = Once::new(MemoryStore::new()).key("mail", "k").run(async |_| {
                tokio::task::yield_now().await;
                Ok::<_, ()>(())
            });
            let (inner, written) = tokio::join!(inner, write(own, attempt));
            written.map(|()| inner.is_ok())
        });
        assert!(ran.await.unwrap().into_result());
        assert_eq!(shop.charges().await, ["nested"]);
    }
}
