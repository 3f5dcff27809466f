//! A slow run with steps, whose key a retry has taken over and abandoned.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn its_response_is_stored_only_if_it_knows_all_steps_of_the_retry() {
    let replayed = ("step charge; retry { step charge; fail }", "ran charge, retry { 500 }, 201");
    let refunded =
        ("step charge; retry { step charge; step refund; fail }", "ran charge, retry { ran refund, 500 }, 409");
    for (slow, expected) in [(replayed, "stored"), (refunded, "interrupted")] {
        let shop = check(RECOMMENDED, &[slow]).await;
        assert_eq!(fate(&shop.operator()).await, expected, "{slow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_makes_a_call_that_the_retry_has_omitted_and_replays_the_charge_of_the_retry() {
    let slow = ("retry { step charge; fail }; step warm; step charge", "retry { ran charge, 500 }, ran warm, 201");
    check(RECOMMENDED, &[slow, ("fail", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_than_the_retry_then_the_stored_response_logs_the_other_payment() {
    let debit = "retry { step charge; fail }; step debit";
    let paid_twice = "retry { ran charge, 500 }, ran debit, 201";
    check_warnings(RECOMMENDED, &[(debit, paid_twice)], &["step_left_out charge"]).await;
    check_warnings(PLAIN, &[(debit, paid_twice)], &["step_left_out charge"]).await;
    check_warnings(RESUMABLE, &[(debit, "retry { ran charge, 500 }, debit got Lost, 500")], &[]).await;
    let in_doubt = "retry { step charge { fail } }; step debit";
    check_warnings(RECOMMENDED, &[(in_doubt, paid_twice)], &["stored_over_unresolved_step charge"]).await;
    let replays = ("retry { step charge; fail }; step charge", "retry { ran charge, 500 }, 201");
    check_warnings(RECOMMENDED, &[replays], &[]).await;
    // The first new step has read the record, so the next one waits for the charge.
    let second = "retry { step charge; fail }; step warm; step debit";
    check_warnings(RECOMMENDED, &[(second, "retry { ran charge, 500 }, ran warm, debit got Changed, 500")], &[]).await;
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_and_fails_then_the_next_attempt_logs_the_payment_that_it_omits() {
    let slow = ("retry { step charge; fail }; step debit; fail", "retry { ran charge, 500 }, ran debit, 500");
    check_warnings(RECOMMENDED, &[slow, ("step charge", "201")], &["step_left_out debit"]).await;
    check_warnings(RECOMMENDED, &[slow, ("step debit", "201")], &["step_left_out charge"]).await;
}
