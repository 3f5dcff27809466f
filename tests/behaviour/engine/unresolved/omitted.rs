//! What a retry may store or start if it omits a step of an earlier attempt.

use crate::engine::harness::*;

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
