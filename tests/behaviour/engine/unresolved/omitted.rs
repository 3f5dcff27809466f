//! What a retry may store or start if it omits a step or an item of an earlier attempt.

use tower_idempotency::Settled;

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_finished_item_only_if_the_retry_has_entered_the_loop() {
    let second_card_pays = ("try { item visa { fail } }; item amex; fail", "ran visa, ran amex, 500");
    let finished = ("item a; fail", "ran a, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[second_card_pays, ("skip visa; respond 404", "503")]).await;
        check(mode, &[second_card_pays, ("item visa; respond 404", "ran visa, 404")]).await;
        check(mode, &[finished, ("respond 404", "503")]).await;
        check(mode, &[finished, ("item b; respond 404", "ran b, 404")]).await;
        check(mode, &[finished, ("", "201")]).await;
        check(mode, &[("step charge; fail", "ran charge, 500"), ("item a; respond 404", "ran a, 503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_omits_a_finished_item_may_omit_the_steps_inside_it() {
    let first = ("item a { try { step mail { fail } } }; item b { fail }", "ran a, ran mail, ran b, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[first, ("item b; respond 404", "ran b, 404")]).await;
        check(mode, &[first, ("skip b; respond 404", "503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_without_any_item_may_omit_the_failed_step_of_a_finished_item() {
    let ignored = ("item a { try { step mail { fail } } }; fail", "ran a, ran mail, 500");
    let skipped = ("item a { skip mail; try { step mail { fail } } }; fail", "ran a, ran mail, 500");
    let deeper = ("item a { step send { try { step mail { fail } } } }; fail", "ran a, ran send, ran mail, 500");
    for first in [ignored, skipped, deeper] {
        check(RESUMABLE, &[first, ("", "201"), ("fail", "201")]).await;
    }
    check(RESUMABLE, &[ignored, ("respond 404", "503")]).await;
    check(RESUMABLE, &[skipped, ("respond 404", "503")]).await;
    check(RESUMABLE, &[ignored, ("respond 404 Done", "503")]).await;
    for mode in [RESUMABLE, RECOMMENDED] {
        check_warnings(mode, &[ignored, ("", "201")], &["step_left_out a", "stored_over_unresolved_step mail"]).await;
    }

    let unfinished = ("item a { step mail { fail } }", "ran a, ran mail, 500");
    for first in [
        unfinished,
        ("item a { try { step mail { fail } }; retract a; fail }", "ran a, ran mail, 500"),
        ("item a; item b { step mail { fail } }", "ran a, ran b, ran mail, 500"),
        ("step a { try { step mail { fail } } }; fail", "ran a, ran mail, 500"),
    ] {
        check(RESUMABLE, &[first, ("", "503")]).await;
    }
    // The item has finished without replaying the step, so it has never seen that step fail.
    check(RESUMABLE, &[unfinished, ("item a; fail", "ran a, 500"), ("", "503")]).await;
    let in_decision = "step hold; decide a { try { step mail { fail } } }; step b; fail";
    check(RESUMABLE, &[(in_decision, "ran hold, ran a, ran mail, ran b, 500"), ("step hold; step b", "503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_success_may_not_omit_an_unfinished_step_of_an_item_that_an_operator_has_settled() {
    let handler = "item a { step charge { fail } }";
    let shop = check(RESUMABLE, &[(handler, "ran a, ran charge, 500")]).await;
    assert_eq!(shop.operator().settle_step(&id("k"), "a", &()).await.unwrap(), Settled::Done);
    shop.check(&[("", "503"), (handler, "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn in_plain_mode_an_item_does_not_excuse_the_step_inside_an_omitted_decision() {
    let first = ("decide order { step charge }; item mail; fail", "ran order, ran charge, ran mail, 500");
    check(PLAIN, &[first, ("item mail; step debit", "debit got Changed, 500")]).await;
    check(PLAIN, &[first, ("decide order; step ship", "ran ship, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_without_replaying_its_inner_step_does_not_hide_it_from_later_attempts() {
    let first = ("step pay { step charge; fail }", "ran pay, ran charge, 500");
    let omits = ("step pay; fail", "ran pay, 500");
    let replays = ("step pay { step charge }; fail", "ran pay, 500");
    check(RESUMABLE, &[first, omits, ("step pay", "503")]).await;
    check(RESUMABLE, &[first, omits, ("step pay; step debit", "debit got Changed, 500")]).await;
    check(RESUMABLE, &[first, replays, ("step pay; step ship", "ran ship, 201")]).await;
    check(RESUMABLE, &[first, replays, ("step pay; respond 404", "404")]).await;
}

#[tokio::test(start_paused = true)]
async fn resumable_work_stores_an_error_over_a_step_that_an_operator_has_retracted_only_if_it_skips_that_step() {
    for (mode, retry) in [
        (RESUMABLE, ("respond 402", "503")),
        (RESUMABLE, ("skip charge; respond 402", "402")),
        (RECOMMENDED, ("respond 402", "402")),
    ] {
        let shop = check(mode, &[("step charge { fail }", "ran charge, 500")]).await;
        assert_eq!(shop.operator().retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
        shop.check(&[retry]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_step_whose_result_the_retry_has_seen() {
    let charged = ("step charge; fail", "ran charge, 500");
    let in_doubt = ("step charge { fail }", "ran charge, 500");
    let in_decision = ("decide order { step charge }; step ship; fail", "ran order, ran charge, ran ship, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[charged, ("read charge; respond 404", "404")]).await;
        check(mode, &[charged, ("list; respond 404", "503")]).await;
        check(mode, &[in_doubt, ("read charge; respond 404", "503")]).await;
        check(mode, &[in_decision, ("step ship; respond 404", "503")]).await;
    }
    check(RECOMMENDED, &[in_doubt, ("step charge { respond 402 }", "ran charge, 402")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_finished_late_does_not_hide_the_steps_since_its_first_failure() {
    let first = ("try { step mail { fail } }; step charge; fail", "ran mail, ran charge, 500");
    let second = ("step mail; fail", "ran mail, 500");
    check(RECOMMENDED, &[first, second, ("step mail; step debit", "debit got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_is_logged_only_if_the_work_may_have_overlooked_its_side_effect() {
    let second_card_pays = ("try { item visa { fail } }; item amex; fail", "ran visa, ran amex, 500");
    let first_card_pays = ("item amex; item visa { fail }", "ran amex, ran visa, 500");
    check_warnings(RESUMABLE, &[second_card_pays, ("item visa", "ran visa, 201")], &["step_left_out amex"]).await;
    check_warnings(RESUMABLE, &[first_card_pays, ("item visa", "ran visa, 201")], &[]).await;
    check_warnings(PLAIN, &[("step a; fail", "ran a, 500"), ("item b", "ran b, 201")], &["step_left_out a"]).await;
    check_warnings(PLAIN, &[("item a; fail", "ran a, 500"), ("item b", "ran b, 201")], &[]).await;

    let ignored = ("try { step a { return unserializable } }; step refund", "ran a, a got BadResult, ran refund, 503");
    let skipped =
        ("try { step a { return unserializable } }; skip a; step refund", "ran a, a got BadResult, ran refund, 201");
    let enclosed = (
        "step notify { try { step a { return unserializable } } }; step refund",
        "ran notify, ran a, a got BadResult, ran refund, 503",
    );
    check_warnings(RESUMABLE, &[ignored], &["step_overtaken a"]).await;
    check_warnings(RESUMABLE, &[skipped], &[]).await;
    check_warnings(RESUMABLE, &[enclosed], &[]).await;
    let replays_late = ("item a; sleep 70s; item b; step charge", "ran a, ran b, 201");
    check_warnings(RESUMABLE, &[("step charge; fail", "ran charge, 500"), replays_late], &["step_overtaken charge"])
        .await;

    let unsent = ("step hold; item card { retract card; fail }", "ran hold, ran card, 500");
    let by_commit = ("step hold; commit wallet; fail", "ran wallet, committed wallet, 500");
    let by_step = ("step hold; step wallet; fail", "ran wallet, 500");
    for paid in [by_commit, by_step] {
        check_warnings(
            RECOMMENDED,
            &[unsent, paid, ("step hold; item card", "ran card, 201")],
            &["step_overtaken wallet", "step_left_out wallet"],
        )
        .await;
        check_warnings(
            RESUMABLE,
            &[unsent, paid, ("step hold; item card", "ran card, 503")],
            &["step_overtaken wallet"],
        )
        .await;
    }
    let optional = ("step hold; skip card; item card", "ran card, 201");
    check_warnings(RECOMMENDED, &[unsent, by_step, optional], &["step_left_out wallet"]).await;
    let continued = ("try { item a { retract a; fail } }; step report; fail", "ran a, ran report, 500");
    check_warnings(RECOMMENDED, &[continued, ("item a", "ran a, 201")], &["step_left_out report"]).await;
    let joined = ("join { item a { sleep 1s; fail }; step report }", "ran a, ran report, 500");
    check_warnings(RESUMABLE, &[joined, ("item a", "ran a, 503")], &[]).await;
    let optional_item = (
        "skip a; try { item a { step mail { retract mail; fail } } }; step report; fail",
        "ran a, ran mail, ran report, 500",
    );
    check_warnings(RESUMABLE, &[optional_item, ("item a { step mail }", "ran a, ran mail, 503")], &[]).await;
    let debit = ("step debit", "ran debit, 201");
    check_warnings(
        RECOMMENDED,
        &[("item a { fail }", "ran a, 500"), debit],
        &["step_overtaken a", "stored_over_unresolved_step a"],
    )
    .await;
    check_warnings(RECOMMENDED, &[("step charge { retract charge; fail }", "ran charge, 500"), debit], &[]).await;

    let cancelled = ("timeout 1s { step charge { sleep 9s } }", "ran charge, timed out, 201");
    let declined = ("step charge { respond 402 }", "ran charge, 402");
    let in_doubt = ("step charge { fail }", "ran charge, 500");
    let unshipped = ("step charge; step ship { fail }", "ran charge, ran ship, 500");
    check_warnings(RECOMMENDED, &[cancelled], &["stored_over_unresolved_step charge"]).await;
    check_warnings(RECOMMENDED, &[declined], &[]).await;
    check_warnings(RECOMMENDED, &[in_doubt, declined], &["stored_over_unresolved_step charge"]).await;
    check_warnings(RECOMMENDED, &[unshipped, ("skip ship", "201")], &["step_left_out charge"]).await;
}
