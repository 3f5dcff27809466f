//! A commit sends a renewal to mark its record for the recovery scan only if nothing else has marked it.

use std::sync::Arc;

use futures_util::FutureExt;
use tower_idempotency::{
    Attempt, Outcome,
    testing::{Faulty, Operation},
};

use super::app::{ReceiptShop, charge, layer, send};

/// Does what its key says.
async fn handle(shop: ReceiptShop, attempt: Attempt) -> (Outcome, ()) {
    match attempt.key().as_str() {
        "rerun" if !attempt.is_rerun() => return (Outcome::Interrupted, ()),
        "after-step" => attempt.step("reserve", async |_| Ok::<_, ()>(())).await.unwrap(),
        "cancelled" => {
            assert!(charge(shop, attempt).now_or_never().is_none());
            return (Outcome::Interrupted, ());
        }
        _ => {}
    }
    charge(shop, attempt).await;
    (Outcome::Done, ())
}

#[tokio::test]
async fn only_the_first_commit_that_follows_no_step_and_no_takeover_costs_a_renewal() {
    let shop = ReceiptShop::any().await;
    assert!(shop.store.keeps_receipts().await.unwrap());
    // A step costs two renewals, and an interruption one.
    for requests in
        [&[("first", 1), ("second", 0)][..], &[("after-step", 2)], &[("rerun", 1), ("rerun", 0)], &[("cancelled", 1)]]
    {
        let store = Arc::new(Faulty::new(shop.store.clone()));
        let layer = layer(Arc::clone(&store)).recommended();
        for &(key, renewals) in requests {
            let before = store.calls(Operation::Renew);
            let shop = shop.clone();
            send(layer.clone(), key, |attempt| handle(shop, attempt)).await;
            assert_eq!(store.calls(Operation::Renew) - before, renewals, "{key}");
        }
    }
    assert_eq!(shop.charges().await, ["after-step", "first", "rerun", "second"]);
}
