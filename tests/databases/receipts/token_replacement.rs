//! A response is stored over a commit in doubt only after the record's fencing token has been replaced.

use std::sync::Arc;

use support::calls::until;
use tokio::time;
use tower_idempotency::{
    Attempt, Receipt,
    testing::{Fault, Faulty, Operation},
};

use super::app::{PATIENCE, ReceiptShop, layer, send};

#[tokio::test]
async fn a_failed_replacement_is_repeated_only_within_the_store_timeout() {
    let shop = ReceiptShop::any().await;
    for (key, fault, status) in [("fails", Fault::BeforeEffect, 200), ("hangs", Fault::HangBefore, 503)] {
        let store = Arc::new(Faulty::new(shop.store.clone()));
        let own = Arc::clone(&store);
        let handler = async move |attempt: Attempt| {
            let lose = async |receipt: Receipt<()>| Err(receipt.statement(&()));
            attempt.commit_once("charge", lose).await.unwrap_err();
            own.fail_next(Operation::Claim, fault);
        };
        let sent = tokio::spawn(send(layer(Arc::clone(&store)), key, handler));
        if fault == Fault::HangBefore {
            until("the replacement is sent", async || (store.calls(Operation::Claim) == 2).then_some(())).await;
            time::pause();
            time::advance(PATIENCE).await;
            time::resume();
        }
        assert_eq!(sent.await.unwrap(), status, "{key}");
    }
}
