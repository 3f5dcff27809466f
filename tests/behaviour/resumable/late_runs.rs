//! A slow run with steps, whose key a retry has taken over and abandoned.

use crate::engine::harness::{handlers::*, script::*};

/// Lets another instance retry while the first run sleeps. Returns the status of the first run.
async fn overtake(shop: &Shop, mode: Mode, first: &'static str, retry: &'static str) -> u16 {
    let retried = async {
        sleep(MINUTE / 60).await;
        end_lease_of(&shop.state.store, &id("k")).await;
        assert_eq!(shop.other_instance(mode).send(retry).await, 502);
    };
    tokio::join!(shop.send(first), retried).0
}

#[tokio::test(start_paused = true)]
async fn its_response_is_stored_only_if_it_knows_all_steps_of_the_retry() {
    for (retry, expected) in [("step charge; fail", "stored"), ("step charge; step refund; fail", "interrupted")] {
        let shop = Shop::new(RECOMMENDED);
        overtake(&shop, RECOMMENDED, "step charge; sleep 2", retry).await;
        assert_eq!(fate(&shop.layer).await, expected, "{retry}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_makes_a_call_that_the_retry_has_omitted_and_replays_the_charge_of_the_retry() {
    let shop = Shop::new(RECOMMENDED);
    assert_eq!(overtake(&shop, RECOMMENDED, "sleep 2; step warm; step charge", "step charge; fail").await, 201);
    assert_eq!((&*shop.take_calls(), fate(&shop.layer).await), ("charge warm", "stored"));
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_than_the_retry_then_the_stored_response_logs_the_other_payment() {
    const DEBIT: &str = "sleep 2; step debit";
    const CHARGED: &str = "step charge; fail";
    let mut wrong = Vec::new();
    for (mode, first, retry, expected) in [
        (RECOMMENDED, DEBIT, CHARGED, (201, "charge debit", "step_left_out charge")),
        (PLAIN, DEBIT, CHARGED, (201, "charge debit", "step_left_out charge")),
        (RECOMMENDED, DEBIT, "step charge { fail }", (201, "charge debit", "stored_over_unresolved_step charge")),
        (RECOMMENDED, "sleep 2; step charge", CHARGED, (201, "charge", "")),
        // The first new step has read the record, so the next one waits for the charge.
        (RECOMMENDED, "sleep 2; step warm; step debit", CHARGED, (500, "charge warm", "")),
        (RESUMABLE, DEBIT, CHARGED, (500, "charge", "")),
    ] {
        let (log, _guard) = Log::start();
        let shop = Shop::new(mode);
        let seen = (overtake(&shop, mode, first, retry).await, &*shop.take_calls(), &*warnings(&log));
        wrong.extend((seen != expected).then(|| format!("{first}, {retry}: {seen:?}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_and_fails_then_the_next_attempt_logs_the_payment_that_it_omits() {
    for (last, expected) in [("step charge", "step_left_out debit"), ("step debit", "step_left_out charge")] {
        let (log, _guard) = Log::start();
        let shop = Shop::new(RECOMMENDED);
        assert_eq!(overtake(&shop, RECOMMENDED, "sleep 2; step debit; fail", "step charge; fail").await, 502);
        assert_eq!((shop.send(last).await, &*shop.take_calls(), &*warnings(&log)), (201, "charge debit", expected));
    }
}
