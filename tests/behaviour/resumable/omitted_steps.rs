//! What a retry may store or start if it omits a step or an item of an earlier attempt.

use tower_idempotency::Settled;

use crate::engine::harness::{handlers::*, script::*};

const SECOND_CARD_PAYS: &str = "try { item visa { fail } }; item amex; fail";

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_finished_item_only_if_the_retry_has_entered_the_loop() {
    let cases: &[(&[_], _, _)] = &[
        (&[SECOND_CARD_PAYS, "skip visa; respond 404"], 503, ""),
        (&[SECOND_CARD_PAYS, "item visa; respond 404"], 404, "visa"),
        (&["item a; fail", "respond 404"], 503, ""),
        (&["item a; fail", "item b; respond 404"], 404, "b"),
        (&["item a; fail", ""], 201, ""),
        (&["step charge; fail", "item a; respond 404"], 503, "a"),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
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
async fn a_success_without_any_item_may_omit_the_failed_step_of_a_finished_item() {
    const IGNORED: &str = "item a { try { step mail { fail } } }; fail";
    const SKIPPED: &str = "item a { skip mail; try { step mail { fail } } }; fail";
    const UNFINISHED: &str = "item a { step mail { fail } }";
    let cases: &[(&[_], _, _)] = &[
        (&[IGNORED, ""], 201, ""),
        (&[SKIPPED, ""], 201, ""),
        (&[IGNORED, "", "fail"], 201, ""),
        (&["item a { step send { try { step mail { fail } } } }; fail", ""], 201, ""),
        (&[IGNORED, "respond 404"], 503, ""),
        (&[SKIPPED, "respond 404"], 503, ""),
        (&[IGNORED, "respond 404 Done"], 503, ""),
        (&[UNFINISHED, ""], 503, ""),
        (&["item a { try { step mail { fail } }; retract a; fail }", ""], 503, ""),
        // The item has finished without replaying the step, so it has never seen that step fail.
        (&[UNFINISHED, "item a; fail", ""], 503, ""),
        (&["item a; item b { step mail { fail } }", ""], 503, ""),
        (&["step a { try { step mail { fail } } }; fail", ""], 503, ""),
        (&["step hold; decide a { try { step mail { fail } } }; step b; fail", "step hold; step b"], 503, ""),
    ];
    check(RESUMABLE, cases).await;

    for mode in [RESUMABLE, RECOMMENDED] {
        let (log, _guard) = Log::start();
        check(mode, &[(&[IGNORED, ""], 201, "")]).await;
        assert_eq!(warnings(&log), "step_left_out a, stored_over_unresolved_step mail");
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_may_not_omit_an_unfinished_step_of_an_item_that_an_operator_has_settled() {
    const LOOP: &str = "item a { step charge { fail } }";
    let shop = Shop::new(RESUMABLE);
    assert_eq!(shop.send(LOOP).await, 502);
    assert_eq!(shop.layer.settle_step(&id("k"), "a", &0.0).await.unwrap(), Settled::Done);
    assert_eq!([shop.send("").await, shop.send(LOOP).await], [503, 201]);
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
        (&[first, "step pay { step charge }; fail", "step pay; respond 404"], 404, ""),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn resumable_work_stores_an_error_over_a_step_that_an_operator_has_retracted_only_if_it_skips_that_step() {
    for (mode, retry, expected) in [
        (RESUMABLE, "respond 402", 503),
        (RESUMABLE, "skip charge; respond 402", 402),
        (RECOMMENDED, "respond 402", 402),
    ] {
        let shop = Shop::new(mode);
        assert_eq!(shop.send("step charge { fail }").await, 502);
        assert_eq!(shop.layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
        assert_eq!(shop.send(retry).await, expected, "{retry}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_step_whose_result_the_retry_has_seen() {
    let cases: &[(&[_], _, _)] = &[
        (&["step charge; fail", "read charge; respond 404"], 404, ""),
        (&["step charge; fail", "list; respond 404"], 503, ""),
        (&["step charge { fail }", "read charge; respond 404"], 503, ""),
        (&["decide order { step charge }; step ship; fail", "step ship; respond 404"], 503, ""),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
    check(RECOMMENDED, &[(&["step charge { fail }", "step charge { respond 402 }"], 402, "charge")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_finished_late_does_not_hide_the_steps_since_its_first_failure() {
    let scripts = ["try { step mail { fail } }; step charge; fail", "step mail; fail", "step mail; step debit"];
    check(RECOMMENDED, &[(&scripts, 500, "")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_is_logged_only_if_the_work_may_have_overlooked_its_side_effect() {
    const LEFT_OUT: &str = "step_left_out";
    const OVERTAKEN: &str = "step_overtaken";
    const STORED_OVER: &str = "stored_over_unresolved_step";
    const UNSENT_ITEM: &str = "step hold; item card { retract card; fail }";
    const OPTIONAL_ITEM: &str = "skip a; try { item a { step mail { retract mail; fail } } }; step report; fail";
    const PAYS_BY_ITEM: &str = "step hold; item card";
    let cases: &[(Mode, &[_], _, _)] = &[
        (RESUMABLE, &[SECOND_CARD_PAYS, "item visa"], LEFT_OUT, 1),
        (RESUMABLE, &["item amex; item visa { fail }", "item visa"], LEFT_OUT, 0),
        (PLAIN, &["step a; fail", "item b"], LEFT_OUT, 1),
        (PLAIN, &["item a; fail", "item b"], LEFT_OUT, 0),
        (RESUMABLE, &["try { step unstorable }; step refund"], OVERTAKEN, 1),
        (RESUMABLE, &["try { step unstorable }; skip unstorable; step refund"], OVERTAKEN, 0),
        (RESUMABLE, &["step notify { try { step unstorable } }; step refund"], OVERTAKEN, 0),
        (RESUMABLE, &["step charge; fail", "item a; sleep 70; item b; step charge"], OVERTAKEN, 1),
        (RECOMMENDED, &[UNSENT_ITEM, "step hold; commit wallet; fail", PAYS_BY_ITEM], OVERTAKEN, 1),
        (RECOMMENDED, &[UNSENT_ITEM, "step hold; step wallet; fail", PAYS_BY_ITEM], OVERTAKEN, 1),
        (RESUMABLE, &[UNSENT_ITEM, "step hold; commit wallet; fail", PAYS_BY_ITEM], OVERTAKEN, 1),
        (RESUMABLE, &[UNSENT_ITEM, "step hold; step wallet; fail", PAYS_BY_ITEM], OVERTAKEN, 1),
        (RECOMMENDED, &["try { item a { retract a; fail } }; step report; fail", "item a"], OVERTAKEN, 0),
        (RESUMABLE, &["join { item a { sleep 1; fail }; step report }", "item a"], OVERTAKEN, 0),
        (RESUMABLE, &[OPTIONAL_ITEM, "item a { step mail }"], OVERTAKEN, 0),
        (RECOMMENDED, &[UNSENT_ITEM, "step hold; step report; fail", "step hold; skip card; item card"], OVERTAKEN, 0),
        (RECOMMENDED, &["item a { fail }", "step debit"], OVERTAKEN, 1),
        (RECOMMENDED, &["step charge { retract charge; fail }", "step debit"], OVERTAKEN, 0),
        (RECOMMENDED, &["timeout 1 { step charge { sleep 9 } }"], STORED_OVER, 1),
        (RECOMMENDED, &["step charge { respond 402 }"], STORED_OVER, 0),
        (RECOMMENDED, &["step charge { fail }", "step charge { respond 402 }"], STORED_OVER, 1),
        (RECOMMENDED, &["step charge; step ship { fail }", "skip ship"], STORED_OVER, 0),
    ];
    let mut wrong = Vec::new();
    for &(mode, scripts, code, warnings) in cases {
        let (log, _guard) = Log::start();
        let shop = Shop::new(mode);
        for script in scripts {
            shop.send(script).await;
        }
        wrong.extend((log.events(code, &["WARN"]).len() != warnings).then_some(scripts));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
