//! A transaction counts as failed only once none of its statements can commit.

use crate::engine::harness::*;

/// The commit reports an error, although its transaction may still arrive.
const LOST_A: &str = "try { commit a { send; fail } }";

/// After a second, starts a step that has to rule out the failed commits first. It reads the receipts at once, and gets
/// the reply two seconds later.
const RULES_OUT: &str = "do { sleep 1s; store delays reply to next lookup by 2s; step next }";

#[tokio::test(start_paused = true)]
async fn the_repeat_of_a_commit_gets_its_late_receipt_once_the_other_commits_are_ruled_out() {
    let both = "try { join { commit a { sleep 10ms; send; fail }; commit b { send; fail } } }";
    let script = format!("{both}; arrive a; commit a; arrive b; commit b");
    check(RESUMABLE, &[(&script, "ran a, ran b, committed a, ran b, committed b, 201")]).await;
    check(RESUMABLE, &[(&format!("{both}; arrive b; commit a"), "ran a, ran b, committed b, a got Store, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_repeats_its_commit_whatever_has_become_of_the_commit_of_another_item() {
    let script = "try { item one { commit a { send; fail } } }; \
                  item two { try { commit b { send; fail } }; arrive a; commit b }; fail";
    check(RESUMABLE, &[(script, "ran one, ran a, ran two, ran b, committed a, ran b, committed b, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_is_running_when_others_are_ruled_out_stays_in_doubt() {
    let running = "do { skip b; try { commit b { send; sleep 2s; send; fail } } }";
    let first = format!("skip a; join {{ {running}; try {{ {LOST_A}; {RULES_OUT} }} }}; arrive b; respond 410");
    check(RESUMABLE, &[(&first, "ran b, ran a, next got Store, committed b, 503"), ("commit b", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_whose_repeat_outlasts_the_read_of_the_receipts_stays_in_doubt() {
    let repeat = "try { sleep 2s; commit a { send; sleep 2s; fail } }";
    let first = format!("skip a; {LOST_A}; join {{ {RULES_OUT}; {repeat} }}; arrive a; respond 410");
    check(RESUMABLE, &[(&first, "ran a, ran a, ran next, committed a, 503"), ("commit a; step next", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_fails_again_during_the_read_of_the_receipts_stays_in_doubt() {
    let first =
        format!("{LOST_A}; join {{ try {{ {RULES_OUT} }}; do {{ sleep 2s; {LOST_A} }} }}; arrive a; respond 410");
    check(RESUMABLE, &[(&first, "ran a, ran a, next got Store, committed a, 503"), ("commit a", "201")]).await;
}

/// The store returns all receipts after each commit, so the commit `b` reveals that `a` has arrived.
#[tokio::test(start_paused = true)]
async fn no_step_starts_over_a_failed_commit_that_is_found_to_have_arrived_unless_it_was_skipped() {
    let refunds = "try { commit a { send; fail } }; arrive a; commit b; step refund";
    let skips = "try { commit a { send; fail } }; skip a; arrive a; commit b; step refund";
    check(RECOMMENDED, &[(refunds, "ran a, committed a, ran b, committed b, refund got Changed, 500")]).await;
    check(RECOMMENDED, &[(skips, "ran a, committed a, ran b, committed b, ran refund, 503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_reclaims_its_record_during_a_commit_but_not_after_one_has_failed() {
    let during = ("commit a { send; retry { fail }; sleep 60s }", "ran a, retry { 500 }, committed a, 201");
    check(PLAIN, &[during, ("fail", "201")]).await;
    let after = "try { commit a { fail } }; retry { fail }; sleep 60s; commit a";
    check(PLAIN, &[(after, "ran a, retry { 500 }, a got Lost, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn neither_a_retry_nor_a_recovery_repeats_a_failed_commit_that_has_arrived() {
    for ending in ["fail", "crash"] {
        let script = format!("decide order; step charge; {LOST_A}; arrive a; {ending}");
        let first = (script.as_str(), "ran order, ran charge, ran a, committed a, 500");
        check(RESUMABLE, &[first, ("decide order; step charge; commit a", "201")]).await;
        check(RESUMABLE.with_recover(), &[first, ("recover { decide order; step charge; commit a }", "stored")]).await;
        check(RESUMABLE.with_recover_from(), &[first, ("recover_from { step charge; commit a }", "stored")]).await;
    }
}
