//! How the branches of a join affect each other, in one attempt and in its retry.

use crate::engine::harness::script::*;

#[tokio::test(start_paused = true)]
async fn a_call_that_an_earlier_attempt_has_skipped_does_not_hold_up_another_branch() {
    let first = "try { step mail { retract mail; fail } }; skip mail; step charge { fail }";
    let retry = "join { step label; do { sleep 1; try { step mail }; skip mail; step charge } }";
    check(RESUMABLE, &[(&[first, retry], 201, "charge label")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_blocks_only_the_calls_that_have_not_started_in_any_attempt() {
    // With this many decisions, the commit has to save them before it starts.
    let saving =
        "step hold; decide a; decide b; decide c; decide d; decide e; join { step charge { fail }; commit book }";
    let sold_out = "join { step mail { sleep 2; fail }; do { commit book { respond 409 }; step refund { fail } } }";
    let cases: &[(&[_], _, _)] = &[
        (
            &["join { step a { sleep 1; fail }; step b { sleep 1; fail } }", "try { step a { fail } }; step b"],
            503,
            "a b",
        ),
        (&[sold_out, "try { step mail { fail } }; commit book; step refund"], 503, "mail refund"),
        (&[saving], 502, "hold charge"),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_replayed_step_excuses_only_the_steps_that_started_and_finished_while_it_ran() {
    let within = "join { step a { sleep 2 }; step b { sleep 1 } }; fail";
    let cases: &[(&[_], _, _)] = &[
        (&[within, "step a"], 201, ""),
        (&[within, "step a; respond 404"], 503, ""),
        (&["join { step a { sleep 1 }; step b { sleep 2 } }; fail", "step a"], 503, ""),
        (&["join { decide a { sleep 2 }; step charge { sleep 1 } }; item b; fail", "decide a; step debit"], 500, ""),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_in_a_retry_does_not_revive_the_ignored_failure_of_another_branch() {
    let first = "join { step a { sleep 2; fail }; step b { try { step mail { fail } } } }";
    check(RESUMABLE, &[(&[first, "step a; step b"], 201, "a")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_winner_of_a_race_waits_for_neither_an_unfinished_step_nor_an_omitted_item() {
    let unfinished = "join { step a { sleep 1 }; step b { sleep 2; fail } }";
    let after_item = "item mail; join { step a { sleep 1 }; step b { sleep 2 } }; fail";
    let after_branch = "join { commit book { sleep 2 }; do { sleep 1; item mail } }; \
                        join { step a { sleep 1 }; step b { sleep 2 } }; fail";
    let retry = "commit book; join { do { step b; item lost }; do { sleep 0.01; step a; item won } }";
    let fails_again = "join { do { try { step b { sleep 0.05; fail } }; item lost }; do { step a; item won } }";
    let without_commit = retry.strip_prefix("commit book; ").unwrap();
    let cases: &[(&[_], _, _)] = &[
        (&[unfinished, fails_again], 201, "b won lost"),
        (&[after_item, without_commit], 201, "won lost"),
        (&[after_branch, retry], 201, "won lost"),
    ];
    check(RECOMMENDED, cases).await;
}
