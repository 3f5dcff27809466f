//! What a retry may store or start if it omits a step or an item of an earlier attempt.

use tower_idempotency::Settled;

use super::{app::*, script::*};

const SECOND_CARD_PAYS: &str = "try { item visa { fail } }; item amex; fail";

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_finished_item_only_if_the_retry_has_entered_the_loop() {
    let cases: &[(&[_], _, _)] = &[
        (&[SECOND_CARD_PAYS, "skip visa; respond 404"], 503, ""),
        (&[SECOND_CARD_PAYS, "item visa; respond 404"], 404, "visa"),
        (&["item a; fail", "respond 404"], 503, ""),
        (&["item a; fail", "item b; respond 404"], 404, "b"),
        (&["item a; fail", ""], 201, ""),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn an_omitted_item_is_logged_only_if_it_may_have_replaced_a_failed_one() {
    for (first, warnings) in [(SECOND_CARD_PAYS, 1), ("item amex; item visa { fail }", 0)] {
        let (log, _guard) = Log::start();
        let shop = Shop::new(RESUMABLE);
        assert_eq!([shop.send(first).await, shop.send("item visa").await], [502, 201]);
        assert_eq!(log.events("step_left_out", &["amex"]).len(), warnings, "{first}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_omits_a_finished_item_may_omit_the_steps_inside_it() {
    let first = "item a { try { step mail { fail } } }; item b { fail }";
    let cases: &[(&[_], _, _)] =
        &[(&[first, "item b; respond 404"], 404, "b"), (&[first, "skip b; respond 404"], 503, "")];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn in_plain_mode_an_item_does_not_excuse_the_step_inside_an_omitted_decision() {
    let first = "decide order { step charge }; item mail; fail";
    let cases: &[(&[_], _, _)] =
        &[(&[first, "item mail; step debit"], 500, ""), (&[first, "decide order; step ship"], 201, "ship")];
    check(PLAIN, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_without_replaying_its_inner_step_does_not_hide_it_from_later_attempts() {
    let first = "step pay { step charge; fail }";
    let cases: &[(&[_], _, _)] = &[
        (&[first, "step pay; fail", "step pay"], 503, ""),
        (&[first, "step pay; fail", "step pay; step debit"], 500, ""),
        (&[first, "step pay { step charge }; fail", "step pay; step ship"], 201, "ship"),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_step_that_an_operator_has_retracted_only_if_the_retry_skips_it() {
    for (retry, expected) in [("respond 402", 503), ("skip charge; respond 402", 402)] {
        let shop = Shop::new(RESUMABLE);
        assert_eq!(shop.send("step charge { fail }").await, 502);
        assert_eq!(shop.layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
        assert_eq!(shop.send(retry).await, expected, "{retry}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_error_is_stored_while_an_optional_call_is_still_running() {
    let cases: &[(&[_], _, _)] = &[
        (&["step charge; spawn { step mail { sleep 9 } }; sleep 1; skip mail; respond 402"], 503, "charge mail"),
        (&["step charge; timeout 1 { step mail { sleep 9 } }; skip mail; respond 402"], 402, "charge mail"),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_that_an_earlier_attempt_has_skipped_does_not_hold_up_another_branch() {
    let first = "try { step mail { retract mail; fail } }; skip mail; step charge { fail }";
    let retry = "join { step label; do { sleep 1; try { step mail }; skip mail; step charge } }";
    check(RESUMABLE, &[(&[first, retry], 201, "charge label")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_after_an_error_of_the_layer_is_logged_unless_the_work_has_dealt_with_that_error() {
    for (script, warnings) in [
        ("try { step unstorable }; step refund", 1),
        ("try { step unstorable }; skip unstorable; step refund", 0),
        ("step notify { try { step unstorable } }; step refund", 0),
    ] {
        let (log, _guard) = Log::start();
        let shop = Shop::new(RESUMABLE);
        shop.send(script).await;
        assert!(shop.take_calls().ends_with("refund"));
        assert_eq!(log.events("step_overtaken", &["unstorable"]).len(), warnings, "{script}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_lease_has_ended_sends_no_final_error_if_it_cannot_read_the_steps_of_other_runs() {
    let cases: &[(&[_], _, _)] = &[(&["outage; sleep 40; decline"], 503, ""), (&["outage; sleep 9; decline"], 409, "")];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
}
