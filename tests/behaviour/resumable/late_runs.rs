//! A slow run with steps, whose key a retry has taken over and abandoned.

use super::{app::*, script::*};

/// Lets another instance retry while the first run sleeps. Returns the status of the first run.
async fn overtake(shop: &Shop, first: &'static str, retry: &'static str) -> u16 {
    let retried = async {
        sleep(MINUTE / 60).await;
        end_lease_of(&shop.state.store, &id("k")).await;
        assert_eq!(shop.other_instance(RECOMMENDED).send(retry).await, 502);
    };
    tokio::join!(shop.send(first), retried).0
}

#[tokio::test(start_paused = true)]
async fn its_response_is_stored_only_if_it_knows_all_steps_of_the_retry() {
    for (retry, expected) in [("step charge; fail", "stored"), ("step charge; step refund; fail", "interrupted")] {
        let shop = Shop::new(RECOMMENDED);
        overtake(&shop, "step charge; sleep 2", retry).await;
        assert_eq!(fate(&shop.layer).await, expected, "{retry}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_makes_a_call_that_the_retry_has_omitted_and_replays_the_charge_of_the_retry() {
    let shop = Shop::new(RECOMMENDED);
    assert_eq!(overtake(&shop, "sleep 2; step warm; step charge", "step charge; fail").await, 201);
    assert_eq!((&*shop.take_calls(), fate(&shop.layer).await), ("charge warm", "stored"));
}
