//! Which steps a recovery function may omit.

use tower_idempotency::Settled;

use crate::engine::harness::{handlers::*, script::*};

#[tokio::test(start_paused = true)]
async fn recover_may_omit_only_the_finished_steps_before_one_that_it_has_read() {
    const REFUND: &str = "read reserve; step refund; respond 410";
    for (mode, first, recovery, is_stored) in [
        (RESUMABLE, "step charge; step reserve; fail", REFUND, true),
        (RECOMMENDED, "step charge; step reserve; fail", REFUND, true),
        (RESUMABLE, "step reserve; step charge; fail", REFUND, false),
        (RECOMMENDED, "step reserve; step charge; fail", REFUND, false),
        (RECOMMENDED, "try { step charge { fail } }; step reserve; fail", REFUND, false),
        (RESUMABLE, "join { step charge { sleep 1 }; step reserve { sleep 2 } }; fail", REFUND, false),
        (RESUMABLE, "step charge; step reserve; fail", "read reserve", true),
        (RESUMABLE, "step charge; step reserve; fail", "read reserve; respond 410", false),
        (RESUMABLE, "step reserve; step charge; fail", "read reserve", false),
        (RESUMABLE, "step reserve; step charge; fail", "step reserve", false),
        (RECOMMENDED, "step charge { fail }", "list; respond 410", true),
        // A function that depends on no step has not taken another path either.
        (RESUMABLE, "step charge; fail", "", true),
    ] {
        let shop = Shop::new(mode).recover(recovery);
        assert_eq!(shop.send(first).await, 502);
        assert_eq!(shop.is_recovered().await, is_stored, "{first}, {recovery}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_that_recover_omits_before_its_own_call_is_logged() {
    const CHARGED: &str = "step charge; fail";
    const RESERVED: &str = "step charge; step reserve; fail";
    const IN_DOUBT: &str = "step charge { fail }";
    const JOINED: &str = "join { step charge { sleep 1 }; step reserve { sleep 2 } }; fail";
    const SKIPPED: &str = "skip charge; try { step charge { fail } }; step reserve; fail";
    const LEFT_OUT: &str = "step_left_out charge";
    const OVERTAKEN: &str = "step_overtaken charge";
    const BOTH: &str = "step_overtaken charge, step_left_out charge";
    let mut wrong = Vec::new();
    for (first, recovery, expected) in [
        (CHARGED, "step debit", ("", false, "")),
        (CHARGED, "read charge; step debit", ("debit", true, "")),
        (CHARGED, "skip charge; step debit", ("debit", true, "")),
        (RESERVED, "read reserve; step debit", ("debit", true, LEFT_OUT)),
        (RESERVED, "step reserve; step debit", ("debit", true, LEFT_OUT)),
        (RESERVED, "read reserve; step debit { fail }", ("debit", false, "")),
        (RESERVED, "read charge; step debit", ("", false, "")),
        (JOINED, "read reserve; step debit", ("", false, "")),
        (CHARGED, "item a", ("a", true, BOTH)),
        (CHARGED, "item a; step debit", ("a debit", true, BOTH)),
        (CHARGED, "decide way; step debit", ("debit", true, LEFT_OUT)),
        (IN_DOUBT, "item a; step debit", ("a", false, OVERTAKEN)),
        (IN_DOUBT, "decide way; step debit", ("", false, "")),
        ("item charge; fail", "step debit", ("debit", true, BOTH)),
        ("item charge; fail", "item a; step debit", ("a debit", true, "")),
        ("item charge { fail }", "step debit; respond 410", ("debit", false, OVERTAKEN)),
        (SKIPPED, "read reserve; step debit; respond 410", ("debit", false, OVERTAKEN)),
    ] {
        for (name, mode) in [("resumable", RESUMABLE), ("recommended", RECOMMENDED)] {
            let (log, _guard) = Log::start();
            let shop = Shop::new(mode).recover(recovery);
            assert_eq!(shop.send(first).await, 502);
            shop.take_calls();
            let is_stored = shop.is_recovered().await;
            let seen = (&*shop.take_calls(), is_stored, &*warnings(&log));
            wrong.extend((seen != expected).then(|| format!("{name}, {first}, {recovery}: {seen:?}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(start_paused = true)]
async fn recover_stores_no_response_of_resumable_work_over_its_own_failed_step() {
    let shop = Shop::new(RESUMABLE).recover("read charge; try { step refund { fail } }; respond 410");
    assert_eq!(shop.send("step charge; fail").await, 502);
    assert_eq!((shop.is_recovered().await, &*shop.take_calls()), (false, "charge refund"));
}

#[tokio::test(start_paused = true)]
async fn recover_from_stores_no_response_over_a_failed_item_before_its_decision() {
    for (first, is_stored) in [
        ("try { item a { fail } }; item b; decide order; step charge { fail }", false),
        ("item a; item b; decide order; step charge { fail }", true),
        ("try { step mail { fail } }; step b; decide order; step charge { fail }", true),
    ] {
        let shop = Shop::new(RECOMMENDED).recover_from("step charge");
        assert_eq!(shop.send(first).await, 502);
        assert_eq!(shop.is_recovered().await, is_stored, "{first}");
    }
}

#[tokio::test(start_paused = true)]
async fn on_a_layer_with_both_functions_only_a_new_step_of_recover_blocks_retries() {
    for (first, expected) in [("step charge; fail", (409, "")), ("decide order; step charge; fail", (201, "ship"))] {
        let shop = Shop::new(RESUMABLE).recover("read charge; step refund; fail");
        let shop = shop.recover_from("step charge; step ship { fail }");
        assert_eq!((shop.send(first).await, shop.is_recovered().await), (502, false));
        shop.take_calls();
        assert_eq!((shop.send("decide order; step charge; step ship").await, &*shop.take_calls()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn recover_may_drop_a_step_that_an_operator_has_retracted() {
    let shop = Shop::new(RESUMABLE).recover("respond 410");
    assert_eq!(shop.send("step charge { fail }").await, 502);
    assert_eq!(shop.layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
    assert!(shop.is_recovered().await);
}

#[tokio::test(start_paused = true)]
async fn recover_from_may_succeed_without_a_finished_step_only_if_it_replays_a_later_one() {
    const BOTH: &str = "decide order; step charge; step ship; fail";
    for (first, recovery, is_stored) in [
        (BOTH, "step ship", true),
        (BOTH, "step ship; respond 404", false),
        (BOTH, "step charge", false),
        ("decide order; join { step charge { sleep 2; fail }; step ship { sleep 1 } }", "step ship", false),
    ] {
        let shop = Shop::new(RESUMABLE).recover_from(recovery);
        assert_eq!(shop.send(first).await, 502);
        assert_eq!(shop.is_recovered().await, is_stored, "{first}, {recovery}");
    }
}

#[tokio::test(start_paused = true)]
async fn recover_from_blocks_retries_once_it_has_skipped_an_unresolved_step_and_started_a_new_one() {
    let shop = Shop::new(RESUMABLE).recover_from("skip charge; step refund; fail");
    assert_eq!((shop.send("decide order; step charge { fail }").await, shop.is_recovered().await), (502, false));
    assert_eq!((shop.send("decide order; step charge").await, &*shop.take_calls()), (409, "charge refund"));
}
