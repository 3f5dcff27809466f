//! A commit gets no receipt once the run's transaction was used within it, so none of its writes commit.

use support::sockets::Runs;
use tower_idempotency::{Attempt, IdempotencyLayer, Receipt};

use super::app::{PATIENCE, ReceiptShop, send};

/// Asks for the run's transaction. That counts as a use, and unlike a write it takes no lock on SQLite.
async fn reach_transaction(attempt: Attempt) -> Result<(), ()> {
    attempt.transaction::<()>().map_err(drop)
}

#[tokio::test]
async fn a_commit_writes_nothing_if_a_task_or_a_step_within_it_has_used_the_transaction_of_the_run() {
    let shop = ReceiptShop::any().await;
    let commits = Runs::default();
    for (within, status) in [("nothing", 200), ("task", 503), ("step", 503)] {
        let layer = IdempotencyLayer::transactional(shop.store.clone()).store_timeout(PATIENCE);
        let shop = shop.clone();
        let commits = commits.clone();
        let handler = async move |attempt: Attempt| {
            let work = async |receipt: Receipt<String>| {
                let reach = reach_transaction(attempt.clone());
                match within {
                    "task" => drop(tokio::spawn(reach).await),
                    "step" => drop(attempt.step("reach", |_| reach).await),
                    _ => {}
                }
                commits.count();
                shop.charge(within, receipt).await
            };
            drop(attempt.commit_once("charge", work).await);
        };
        assert_eq!(send(layer, within, handler).await, status, "{within}");
    }
    assert_eq!(commits.total(), 3);
    assert_eq!(shop.charges().await, ["nothing"]);
}
