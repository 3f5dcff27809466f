//! A commit that has failed can succeed in a retry, unless the work may have reacted to its failure.

use crate::engine::harness::*;

const REFUNDED: Row<'_> = ("try { commit book { fail } }; step refund; fail", "ran book, ran refund, 500");
const BOOKED: Row<'_> = ("commit book", "ran book, committed book, 201");
const BLOCKED: Row<'_> = ("commit book", "ran book, book got Changed, 500");

#[tokio::test(start_paused = true)]
async fn an_item_blocks_a_failed_commit_only_if_it_started_after_that_commit_had_ended() {
    let during = "try { join { commit book { sleep 2s; fail }; do { sleep 1s; item mail } } }; step alert; fail";
    let after = "try { commit book { fail } }; item mail; step alert; fail";
    let failed = "ran book, ran mail, ran alert, 500";
    let retry = "skip alert; commit book; item mail";
    check(RECOMMENDED, &[(during, failed), (retry, "ran book, committed book, 201")]).await;
    check(RECOMMENDED, &[(after, failed), (retry, "ran book, book got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_inside_a_failed_commit_is_no_reaction_to_its_failure() {
    let first = ("try { commit book { item line; fail } }; step alert; fail", "ran book, ran line, ran alert, 500");
    check(RECOMMENDED, &[first, ("skip alert; commit book", "ran book, committed book, 201")]).await;
    check(RECOMMENDED, &[first, BLOCKED]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_is_repeated_unless_a_later_call_may_have_replaced_it() {
    let by_item = ("try { commit book { fail } }; item refund; fail", "ran book, ran refund, 500");
    check(RECOMMENDED, &[by_item, BLOCKED]).await;
    let unsent = ("try { commit book { fail } }; step refund { retract refund; fail }", "ran book, ran refund, 500");
    check(RECOMMENDED, &[unsent, BOOKED]).await;
    check(RECOMMENDED, &[REFUNDED, ("commit book { fail }", "ran book, 500")]).await;
    let in_loop = "join { item a { sleep 3s }; do { sleep 1s; try { commit book { fail } } } }; item b; fail";
    let scenario = check(RECOMMENDED, &[(in_loop, "ran a, ran book, ran b, 500")]).await;
    scenario.check(&[("commit book; item a; item b", "ran book, committed book, 201")]).await;
    let repeated = "try { commit book { fail } }; item mail; commit book; step ship; fail";
    let scenario =
        check(RECOMMENDED, &[(repeated, "ran book, ran mail, ran book, committed book, ran ship, 500")]).await;
    scenario.check(&[("timeout 500ms { commit book; item label }; step ship", "ran label, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_commit_of_a_join_waits_only_for_the_steps_that_started_before_it() {
    let step_after =
        ("join { commit book { sleep 2s; fail }; do { sleep 1s; step label } }", "ran book, ran label, 500");
    let step_before =
        ("join { step charge { sleep 2s }; do { sleep 1s; commit book { fail } } }", "ran charge, ran book, 500");
    let finished = ("step charge; commit book; fail", "ran charge, ran book, committed book, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[step_after, ("commit book; step label", "ran book, committed book, 201")]).await;
        check(mode, &[step_before, ("commit book", "book got Changed, 500")]).await;
        check(mode, &[finished, ("commit book; step charge", "201")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_in_an_item_waits_for_an_earlier_step() {
    let charged = ("step charge; fail", "ran charge, 500");
    let retry = "item line { commit book }; step charge";
    for mode in [PLAIN, RECOMMENDED] {
        check(mode, &[charged, (retry, "ran line, book got Changed, 500")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn in_plain_mode_a_refund_does_not_block_a_commit_that_is_an_item_or_inside_one() {
    check(RECOMMENDED, &[REFUNDED, BLOCKED]).await;
    let as_item = ("try { commit_item book { fail } }; step refund; fail", "ran book, ran refund, 500");
    let booked_as_item = ("commit_item book", "ran book, committed book, 201");
    check_warnings(RECOMMENDED, &[as_item, booked_as_item], &["step_left_out refund"]).await;
    let in_item = ("try { item a { commit book { fail } } }; step refund; fail", "ran a, ran book, ran refund, 500");
    let booked_in_item = ("item a { commit book }", "ran a, ran book, committed book, 201");
    check_warnings(RECOMMENDED, &[in_item, booked_in_item], &["step_left_out refund"]).await;
    // Items are independent of each other.
    let two_items = ("try { commit_item book { fail } }; item refund; fail", "ran book, ran refund, 500");
    check_warnings(RECOMMENDED, &[two_items, booked_as_item], &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_after_its_refund_is_blocked_even_without_recommended() {
    check(PLAIN, &[REFUNDED, BLOCKED]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_of_an_item_is_blocked_only_by_a_later_step_of_that_item() {
    let refunded = (
        "item one { skip book; try { commit book { fail } }; step refund; fail }",
        "ran one, ran book, ran refund, 500",
    );
    let other_item =
        ("try { item one { skip book; commit book { fail } } }; item two; fail", "ran one, ran book, ran two, 500");
    let retry = "item one { commit book }; item two";
    check(RESUMABLE, &[refunded, (retry, "ran one, ran book, book got Changed, 500")]).await;
    check(RESUMABLE, &[other_item, (retry, "ran one, ran book, committed book, 201")]).await;
    // In plain mode, an unresolved item restricts only the response.
    check(RECOMMENDED, &[refunded, (retry, "ran one, ran book, committed book, ran two, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn in_plain_mode_a_commit_is_logged_if_its_item_has_continued_without_it() {
    let refunded =
        ("item one { try { commit book { fail } }; step refund; fail }", "ran one, ran book, ran refund, 500");
    let booked = ("item one { commit book }; item two", "ran one, ran book, committed book, ran two, 201");
    let fails_again = ("item one { try { commit book { fail } }; step refund }", "ran one, ran book, 201");
    let replays_refund = ("item one { step refund; commit book }", "ran one, ran book, committed book, 201");
    let refunded_first = ("item one { step refund; commit book { fail } }", "ran one, ran refund, ran book, 500");
    let other_item = ("try { item one { commit book { fail } } }; item two; fail", "ran one, ran book, ran two, 500");
    for mode in [PLAIN, RECOMMENDED] {
        check_warnings(mode, &[refunded, booked], &["step_overtaken book"]).await;
        check_warnings(mode, &[refunded, fails_again], &[]).await;
        check_warnings(mode, &[refunded, replays_refund], &[]).await;
        check_warnings(mode, &[refunded_first, booked], &[]).await;
        check_warnings(mode, &[other_item, (booked.0, "ran one, ran book, committed book, 201")], &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_item_or_a_decision_beside_a_failed_commit_does_not_let_it_commit_after_its_refund() {
    let refunds = "do { sleep 500ms; try { commit book { fail } }; step refund; fail }";
    let refunds_slowly = "do { try { commit book { sleep 2s; fail } }; step refund; fail }";
    for (first, report) in [
        (format!("join {{ item mail {{ sleep 2s }}; {refunds} }}"), "ran mail, ran book, ran refund, 500"),
        (format!("join {{ decide price {{ sleep 2s }}; {refunds} }}"), "ran price, ran book, ran refund, 500"),
        (format!("join {{ {refunds_slowly}; do {{ sleep 1s; item mail }} }}"), "ran book, ran mail, ran refund, 500"),
    ] {
        check(RECOMMENDED, &[(&first, report), ("commit book", "ran book, book got Changed, 500")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_waits_up_to_a_second_for_another_branch_to_replay_the_step_that_followed_it() {
    let first = ("join { commit book { fail }; do { sleep 900ms; step mail } }", "ran book, ran mail, 500");
    let in_time = ("join { commit book; do { sleep 900ms; step mail } }", "ran book, committed book, 201");
    let too_late = ("join { commit book; do { sleep 1100ms; step mail } }", "ran book, book got Changed, 500");
    check(RECOMMENDED, &[first, in_time]).await;
    check(RECOMMENDED, &[first, too_late]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_could_not_start_is_not_taken_for_a_step_later() {
    // A receipt cannot save five decisions, so the commit needs a write of the step list.
    let first = (
        "step hold; decide b; decide c; decide d; decide e; decide f; \
         store fails every renew; try { commit a }; store heals; fail",
        "ran hold, ran b, ran c, ran d, ran e, ran f, a got Store, 500",
    );
    check(RESUMABLE, &[first, ("step hold; commit a { fail }", "ran a, 500"), ("step hold; respond 404", "404")]).await;
}
