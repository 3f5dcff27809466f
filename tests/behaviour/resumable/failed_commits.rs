//! A commit that has failed can succeed in a retry, unless the work may have reacted to its failure.

use super::script::*;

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
async fn in_plain_mode_no_final_error_is_sent_while_a_commit_may_have_happened() {
    let cases: &[(&[_], _, _)] = &[
        (&["try { commit book { outage } }; decline"], 503, "book"),
        (&["try { commit book { fail } }; decline"], 409, ""),
    ];
    check(PLAIN, cases).await;
}
