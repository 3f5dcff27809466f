//! A transaction counts as failed only once none of its statements can commit.

use super::app::*;

const LOST_A: Action = Try(&[Commit("a", IN_DOUBT)]);

/// After a second, starts a step that has to rule out the failed commits first. It reads the receipts at once, and gets
/// the reply two seconds later.
const RULES_OUT: Script =
    &[Sleep(1000), FailNext(Operation::Lookup, Fault::DelayAfter(Duration::from_secs(2))), Step("next", OK)];

#[tokio::test(start_paused = true)]
async fn the_repeat_of_a_commit_gets_its_late_receipt_once_the_other_commits_are_ruled_out() {
    const BOTH: Action = Try(&[Join(&[Commit("a", &[Sleep(10), Statement, Fail(500)])], &[Commit("b", IN_DOUBT)])]);
    let script = &[BOTH, Arrive("a"), Commit("a", OK), Arrive("b"), Commit("b", OK)];
    check(Resumable, &[(script, "a b +a b +b 201")]).await;
    check(Resumable, &[(&[BOTH, Arrive("b"), Commit("a", OK)], "a b +b a:store 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_repeats_its_commit_whatever_has_become_of_the_commit_of_another_item() {
    let script = &[Try(&[Item("one", &[Commit("a", IN_DOUBT)])]), Item("two", TWO), Fail(500)];
    const TWO: Script = &[Try(&[Commit("b", IN_DOUBT)]), Arrive("a"), Commit("b", OK)];
    check(Resumable, &[(script, "one a two b +a b +b 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_is_running_when_others_are_ruled_out_stays_in_doubt() {
    const RUNNING: Script = &[Skip("b"), Try(&[Commit("b", &[Statement, Sleep(2000), Statement, Fail(500)])])];
    let script = &[Skip("a"), Join(RUNNING, &[LOST_A, Try(RULES_OUT)]), Arrive("b"), Fail(410)];
    check(Resumable, &[(script, "b a next:store +b 503"), (&[Commit("b", OK)], "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_whose_repeat_outlasts_the_read_of_the_receipts_stays_in_doubt() {
    const REPEAT: Script = &[Sleep(2000), Try(&[Commit("a", &[Statement, Sleep(2000), Fail(500)])])];
    let script = &[Skip("a"), LOST_A, Join(RULES_OUT, REPEAT), Arrive("a"), Fail(410)];
    check(Resumable, &[(script, "a a next +a 503"), (&[Commit("a", OK), Step("next", OK)], "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_fails_again_during_the_read_of_the_receipts_stays_in_doubt() {
    let script = &[LOST_A, Try(&[Join(RULES_OUT, &[Sleep(2000), LOST_A])]), Arrive("a"), Fail(410)];
    check(Resumable, &[(script, "a a next:store +a 503"), (&[Commit("a", OK)], "201")]).await;
}

/// The store returns all receipts after each commit, so the commit `b` reveals that `a` has arrived.
#[tokio::test(start_paused = true)]
async fn no_step_starts_over_a_failed_commit_that_is_found_to_have_arrived_unless_it_was_skipped() {
    const B: Action = Commit("b", OK);
    const REFUND: Action = Step("refund", OK);
    check(Recommended, &[(&[LOST_A, Arrive("a"), B, REFUND], "a +a b +b refund:changed 500")]).await;
    check(Recommended, &[(&[LOST_A, Skip("a"), Arrive("a"), B, REFUND], "a +a b +b refund 503")]).await;
    // Without recorded intents, only the response is withheld.
    check(Plain, &[(&[LOST_A, Arrive("a"), B, REFUND], "a +a b +b refund 503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_reclaims_its_record_during_a_commit_but_not_after_one_has_failed() {
    const OVERTAKEN: Script = &[Statement, Retry(FAILS), Sleep(60_000)];
    check(Plain, &[(&[Commit("a", OVERTAKEN)], "a [500] +a 201"), (FAILS, "201")]).await;
    let failed = &[Try(&[Commit("a", FAILS)]), Retry(FAILS), Sleep(60_000), Commit("a", OK)];
    check(Plain, &[(failed, "a [500] a:lost 500")]).await;
}
