//! What may follow a call that has failed or was cancelled.

use crate::engine::harness::*;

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
async fn a_step_waits_again_for_a_failed_call_that_was_repeated_since_the_last_wait() {
    let gives_up = "try { step a { fail } }; try { step b }";
    let branches = "join { step b; do { sleep 1s; step a } }";
    let repeats = format!("{gives_up}; try {{ step a {{ fail }} }}; {branches}");
    check(RESUMABLE, &[(&repeats, "ran a, b got Changed, ran a, ran a, ran b, 201")]).await;
    check(RESUMABLE, &[(&format!("{gives_up}; {branches}"), "ran a, b got Changed, b got Changed, ran a, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_after_a_cancelled_call_only_if_a_repeat_has_finished_it() {
    let repeated = ("timeout 1s { step a { sleep 2s } }; step a; respond 402", "ran a, timed out, ran a, 402");
    check(PLAIN, &[repeated, ("", "402")]).await;
    let committed =
        ("timeout 1s { commit a { sleep 2s } }; commit a; respond 402", "ran a, timed out, ran a, committed a, 402");
    check(PLAIN, &[committed, ("", "402")]).await;
    let failed = ("timeout 1s { step a { sleep 2s } }; step a { respond 402 }", "ran a, timed out, ran a, 503");
    check(PLAIN, &[failed, ("", "201")]).await;
    let saved_late = "timeout 1s { step a { sleep 2s } }; \
                      timeout 1s { step a { store delays reply to next renew by 2s } }; sleep 2s; respond 402";
    for mode in [PLAIN, RESUMABLE] {
        check(mode, &[(saved_late, "ran a, timed out, ran a, timed out, 402"), ("", "402")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_wait_for_a_recovery_only_if_it_starts_a_new_step_in_place_of_an_unresolved_one() {
    let lost = "step a { fail }";
    let skips = ("recover_from { skip mail; skip a; step b { fail } }", "ran b, not stored");
    for (first, recovery, retry) in [
        (lost, skips, "409"),
        (lost, ("recover_from { skip mail; skip a; commit b; crash }", "ran b, committed b, not stored"), "409"),
        (lost, ("recover_from { skip mail; step a; step b { fail } }", "ran a, ran b, not stored"), "500"),
        (
            lost,
            (
                "recover_from { try { step a { fail } }; skip mail; skip a; step b { fail } }",
                "ran a, ran b, not stored",
            ),
            "500",
        ),
        ("step a; fail", skips, "500"),
        ("step a { retract a; fail }", skips, "500"),
    ] {
        let first = format!("decide order; skip mail; try {{ step mail {{ fail }} }}; {first}");
        check(RESUMABLE.with_recover_from(), &[(&first, "ran order, ran mail, ran a, 500"), recovery, ("fail", retry)])
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_without_a_side_effect_releases_the_key_only_if_no_other_has_run() {
    let shop = || Shop::new(RESUMABLE).with_once(Once::new(MemoryStore::new()).resumable());
    shop().check(&[("try { once b { fail } }; respond 402", "ran b, 402"), ("", "201")]).await;
    shop().check(&[("once a; try { once b { fail } }; respond 402", "ran a, ran b, 402"), ("", "402")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_that_is_stored_after_a_step_is_logged_but_not_one_after_a_decision() {
    for (script, warnings) in [("step a; respond 404", 1), ("decide a; respond 404", 0)] {
        let (log, _guard) = Log::start();
        check(PLAIN, &[(script, "ran a, 404")]).await;
        assert_eq!(log.events("error_stored_over_steps", &[]).len(), warnings, "{script}");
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
async fn an_omitted_unsent_call_blocks_the_work_after_a_crash_until_it_is_skipped_or_retracted() {
    let blocked = [
        ("step hold; step mail { retract mail; fail }", "ran hold, ran mail, 500"),
        ("step hold; step ship { crash }", "ran ship, 500"),
        ("step hold; step ship", "ran ship, 503"),
    ];
    let shop = check(RESUMABLE, &blocked).await;
    shop.check(&[("step hold; skip mail; step ship", "201")]).await;

    let shop = check(RESUMABLE, &blocked).await;
    assert_eq!(shop.operator().retract_step(&id("k"), "mail").await.unwrap(), Settled::Done);
    shop.check(&[("step hold; step ship", "201")]).await;
}
