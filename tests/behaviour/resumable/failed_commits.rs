//! A commit that has failed can succeed in a retry, unless the work may have reacted to its failure.

use crate::engine::harness::{handlers::*, script::*};

#[tokio::test(start_paused = true)]
async fn an_item_blocks_a_failed_commit_only_if_it_started_after_that_commit_had_ended() {
    let during = "try { join { commit book { sleep 2; fail }; do { sleep 1; item mail } } }; step alert; fail";
    let after = "try { commit book { fail } }; item mail; step alert; fail";
    let retry = "skip alert; commit book; item mail";
    check(RECOMMENDED, &[(&[during, retry], 201, "book"), (&[after, retry], 500, "")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_inside_a_failed_commit_is_no_reaction_to_its_failure() {
    let first = "try { commit book { item line; fail } }; step alert; fail";
    let cases: &[(&[_], _, _)] =
        &[(&[first, "skip alert; commit book"], 201, "book"), (&[first, "commit book"], 500, "")];
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_is_repeated_unless_a_later_call_may_have_replaced_it() {
    let in_loop = "join { item a { sleep 3 }; do { sleep 1; try { commit book { fail } } } }; item b; fail";
    let repeated = "try { commit book { fail } }; item mail; commit book; step ship; fail";
    let cases: &[(&[_], _, _)] = &[
        (&["try { commit book { fail } }; item refund; fail", "commit book"], 500, ""),
        (&["try { commit book { fail } }; step refund { retract refund; fail }", "commit book"], 201, "book"),
        (&["try { commit book { fail } }; step refund; fail", "commit book { fail }"], 502, ""),
        (&[in_loop, "commit book; item a; item b"], 201, "book"),
        (&[repeated, "timeout 0.5 { commit book; item label }; step ship"], 201, "label"),
    ];
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_commit_of_a_join_waits_only_for_the_steps_that_started_before_it() {
    let cases: &[(&[_], _, _)] = &[
        (
            &["join { commit book { sleep 2; fail }; do { sleep 1; step label } }", "commit book; step label"],
            201,
            "book",
        ),
        (&["join { step charge { sleep 2 }; do { sleep 1; commit book { fail } } }", "commit book"], 500, ""),
        (&["step charge; commit book; fail", "commit book; step charge"], 201, ""),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_in_an_item_waits_for_an_earlier_step_except_in_plain_mode() {
    let scripts = ["step charge; fail", "item line { commit book }; step charge"];
    check(PLAIN, &[(&scripts, 201, "line book")]).await;
    check(RECOMMENDED, &[(&scripts, 500, "line")]).await;
}

#[tokio::test(start_paused = true)]
async fn in_plain_mode_a_refund_does_not_block_a_commit_that_is_an_item_or_inside_one() {
    const BLOCKED: &[&str] = &["try { commit book { fail } }; step refund; fail", "commit book"];
    check(RECOMMENDED, &[(BLOCKED, 500, "")]).await;
    for (first, retry, expected) in [
        ("try { commit_item book { fail } }; step refund; fail", "commit_item book", "step_left_out refund"),
        (
            "try { item a { commit book { fail } } }; step refund; fail",
            "item a { commit book }",
            "step_left_out refund",
        ),
        // Items are independent of each other.
        ("try { commit_item book { fail } }; item refund; fail", "commit_item book", ""),
    ] {
        let (log, _guard) = Log::start();
        let shop = Shop::new(RECOMMENDED);
        assert_eq!((shop.send(first).await, shop.send(retry).await), (502, 201), "{first}");
        assert!(shop.take_calls().ends_with("book"), "{first}");
        assert_eq!(warnings(&log), expected, "{first}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_recommended_or_a_recovery_a_commit_after_its_refund_is_only_logged() {
    let (log, _guard) = Log::start();
    check(PLAIN, &[(&["try { commit book { fail } }; step refund; fail", "commit book"], 201, "book")]).await;
    assert_eq!(warnings(&log), "step_left_out refund");
}
