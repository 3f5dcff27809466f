//! A mistake in a row cannot pass unnoticed.

use std::panic::catch_unwind;

use super::*;

#[test]
fn a_script_with_a_mistake_is_rejected_before_it_runs() {
    for script in [
        "stepp a",
        "step",
        "step a step b",
        "fail; step a { fial }",
        "respond 404 done",
        "sleep 2",
        "skip a { fail }",
        "try",
        "step a { fail",
        "step a { fail } step b",
        "step a { fail } step b { fail }",
        "step a }",
        "step a { send }",
        "step a { return business_error }",
        "store fails next write",
        "step a; recover { }",
    ] {
        assert!(catch_unwind(|| parse(script)).is_err(), "{script}");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "attempt 1 of")]
async fn the_report_of_an_earlier_attempt_is_checked_too() {
    check(RESUMABLE, &[("step a; fail", "500"), ("step a", "201")]).await;
}

#[tokio::test]
#[should_panic(expected = "start_paused")]
async fn a_script_does_not_run_on_real_time() {
    check(RESUMABLE, &[("step a", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "with_recover")]
async fn a_recovery_needs_a_mode_with_its_function() {
    check(RESUMABLE, &[("step a; fail", "ran a, 500"), ("recover { }", "not recovered")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_store_rejects_a_receipt_with_an_old_token_or_a_used_name() {
    let overtaken = "commit a { send; retry { fail }; arrive a; crash }";
    check(RESUMABLE, &[(overtaken, "ran a, retry { 500 }, a got Lost, 500")]).await;
    check(RESUMABLE, &[("commit a { send; arrive a; send; arrive a }", "ran a, committed a, 201")]).await;
}
