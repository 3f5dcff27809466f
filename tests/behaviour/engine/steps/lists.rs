//! What the record's step list has to show to the next attempt.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn a_step_that_could_not_read_the_list_is_not_taken_for_a_renamed_step_later() {
    let second = ("store fails next lookup; try { step a }; step b; fail", "a got Store, ran b, 500");
    check(PLAIN, &[("fail", "500"), second, ("step a; step b", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_renamed_step_does_not_run_because_it_could_not_read_the_list() {
    let renamed = "store fails next lookup; try { step b }; item mail; step b";
    check(PLAIN, &[("step a; fail", "ran a, 500"), (renamed, "b got Store, ran mail, b got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_that_the_store_rejects_never_loses_a_decision_to_let_a_step_start() {
    check(RECOMMENDED, &[("decide order { return too_large }; step a", "ran order, a got Store, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_a_crash_has_interrupted_may_be_omitted() {
    let first = ("join { decide price { sleep 2s }; do { step a; crash } }", "ran price, ran a, 500");
    check(RESUMABLE, &[first, ("step a; step b", "ran b, 201")]).await;
}

/// The plain layer alone stands for middleware that responds before the retry reaches the inner layer.
#[tokio::test(start_paused = true)]
async fn the_first_commit_of_an_inner_layer_records_that_its_rules_apply() {
    let mut shop = check(RESUMABLE_IN_PLAIN, &[("commit a; crash", "ran a, committed a, 500")]).await;
    shop.mode = PLAIN;
    shop.check(&[("respond 403", "503")]).await;
    shop.mode = RESUMABLE_IN_PLAIN;
    shop.check(&[("commit a", "201")]).await;
    // Only that commit needs a write.
    let two_commits = "commit a; store fails every renew; commit b";
    check(RESUMABLE_IN_PLAIN, &[(two_commits, "ran a, committed a, ran b, committed b, 201")]).await;
    check(RESUMABLE, &[("store fails every renew; commit a", "ran a, committed a, 201")]).await;
}

/// Such a release removes the flag `r` when it sends the call, and keeps the flag `n`, which it does not know.
#[tokio::test(start_paused = true)]
async fn an_unsent_step_that_an_earlier_release_has_sent_since_is_unresolved() {
    for (notes, retry) in [("nr", "404"), ("n", "503")] {
        let shop = check(RESUMABLE, &[("step a { fail }", "ran a, 500")]).await;
        shop.rewrite("steps-notes", notes).await;
        shop.check(&[("respond 404", retry)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_result_is_returned_that_a_write_which_has_timed_out_could_still_erase() {
    let timed_out = "store hangs on next renew; join { step b { sleep 6s }; step a }";
    let failed = "store fails next renew; join { step b { sleep 6s }; step a }";
    check(PLAIN, &[(timed_out, "ran b, ran a, a got Store, b got Store, 500")]).await;
    check(PLAIN, &[(failed, "ran b, ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_step_is_repeated_without_a_write_unless_it_has_a_new_decision() {
    let lost = ("step a { fail }", "ran a, 500");
    check(RESUMABLE, &[lost, ("store fails every renew; step a { store heals }", "ran a, 201")]).await;
    check(RESUMABLE, &[lost, ("store fails every renew; decide price; step a", "ran price, a got Store, 500")]).await;
    let decided = ("decide price; step a { crash }", "ran price, ran a, 500");
    check(RESUMABLE, &[lost, decided, ("decide price; step a", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_sent_nothing_never_gets_too_old() {
    for (first, retry) in
        [("step b; step a { retract a; fail }", "ran a, 201"), ("step b; step a { fail }", "a got Changed, 500")]
    {
        let shop = check(RESUMABLE, &[(first, "ran b, ran a, 500")]).await;
        advance(DAY).await;
        shop.check(&[("step b; step a", retry)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_could_not_start_is_not_taken_for_a_step_later() {
    let first = ("store fails every renew; try { commit a }; store heals; fail", "a got Store, 500");
    check(RESUMABLE_IN_PLAIN, &[first, ("commit a { fail }", "ran a, 500"), ("respond 404", "404")]).await;
}
