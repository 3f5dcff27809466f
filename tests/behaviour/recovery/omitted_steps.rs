//! Which steps a recovery function may omit.

use crate::engine::harness::*;

const CHARGED: Row<'_> = ("step charge; fail", "ran charge, 500");
const IN_DOUBT: Row<'_> = ("step charge { fail }", "ran charge, 500");
const RESERVED: Row<'_> = ("step charge; step reserve; fail", "ran charge, ran reserve, 500");
const JOINED: Row<'_> =
    ("join { step charge { sleep 1s }; step reserve { sleep 2s } }; fail", "ran charge, ran reserve, 500");

#[tokio::test(start_paused = true)]
async fn recover_may_omit_only_the_finished_steps_before_one_that_it_has_read() {
    let resumable = RESUMABLE.with_recover();
    let recommended = RECOMMENDED.with_recover();
    let charged_last = ("step reserve; step charge; fail", "ran reserve, ran charge, 500");
    let ignored = ("try { step charge { fail } }; step reserve; fail", "ran charge, ran reserve, 500");
    let refund = "recover { read reserve; step refund; respond 410 }";
    for mode in [resumable, recommended] {
        check(mode, &[RESERVED, (refund, "ran refund, stored")]).await;
        check(mode, &[charged_last, (refund, "refund got Changed, not stored")]).await;
    }
    check(recommended, &[ignored, (refund, "ran refund, not stored")]).await;
    check(resumable, &[JOINED, (refund, "refund got Changed, not stored")]).await;
    check(resumable, &[RESERVED, ("recover { read reserve }", "stored")]).await;
    check(resumable, &[RESERVED, ("recover { read reserve; respond 410 }", "not stored")]).await;
    check(resumable, &[charged_last, ("recover { read reserve }", "not stored")]).await;
    check(resumable, &[charged_last, ("recover { step reserve }", "not stored")]).await;
    check(recommended, &[IN_DOUBT, ("recover { list; respond 410 }", "stored")]).await;
    // A function that depends on no step has not taken another path either.
    check(resumable, &[CHARGED, ("recover { }", "stored")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_recover_omits_before_its_own_call_is_logged() {
    const LEFT_OUT: &str = "step_left_out charge";
    const OVERTAKEN: &str = "step_overtaken charge";
    let charged_as_item = ("item charge; fail", "ran charge, 500");
    let item_in_doubt = ("item charge { fail }", "ran charge, 500");
    let skipped = ("skip charge; try { step charge { fail } }; step reserve; fail", "ran charge, ran reserve, 500");
    let cases: [(_, _, &[&str]); _] = [
        (CHARGED, ("recover { step debit }", "debit got Changed, not stored"), &[]),
        (CHARGED, ("recover { read charge; step debit }", "ran debit, stored"), &[]),
        (CHARGED, ("recover { skip charge; step debit }", "ran debit, stored"), &[]),
        (RESERVED, ("recover { read reserve; step debit }", "ran debit, stored"), &[LEFT_OUT]),
        (RESERVED, ("recover { step reserve; step debit }", "ran debit, stored"), &[LEFT_OUT]),
        (RESERVED, ("recover { read reserve; step debit { fail } }", "ran debit, not stored"), &[]),
        (RESERVED, ("recover { read charge; step debit }", "debit got Changed, not stored"), &[]),
        (JOINED, ("recover { read reserve; step debit }", "debit got Changed, not stored"), &[]),
        (CHARGED, ("recover { item a }", "ran a, stored"), &[OVERTAKEN, LEFT_OUT]),
        (CHARGED, ("recover { item a; step debit }", "ran a, ran debit, stored"), &[OVERTAKEN, LEFT_OUT]),
        (CHARGED, ("recover { decide way; step debit }", "ran way, ran debit, stored"), &[LEFT_OUT]),
        (IN_DOUBT, ("recover { item a; step debit }", "ran a, debit got Changed, not stored"), &[OVERTAKEN]),
        (IN_DOUBT, ("recover { decide way; step debit }", "ran way, debit got Changed, not stored"), &[]),
        (charged_as_item, ("recover { step debit }", "ran debit, stored"), &[OVERTAKEN, LEFT_OUT]),
        (charged_as_item, ("recover { item a; step debit }", "ran a, ran debit, stored"), &[]),
        (item_in_doubt, ("recover { step debit; respond 410 }", "ran debit, not stored"), &[OVERTAKEN]),
        (skipped, ("recover { read reserve; step debit; respond 410 }", "ran debit, not stored"), &[OVERTAKEN]),
    ];
    for (first, recovery, warnings) in cases {
        for mode in [RESUMABLE, RECOMMENDED] {
            check_warnings(mode.with_recover(), &[first, recovery], warnings).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn recover_stores_no_response_of_resumable_work_over_its_own_failed_step() {
    let recovery = "recover { read charge; try { step refund { fail } }; respond 410 }";
    check(RESUMABLE.with_recover(), &[CHARGED, (recovery, "ran refund, not stored")]).await;
}

#[tokio::test(start_paused = true)]
async fn recover_from_stores_no_response_over_a_failed_item_before_its_decision() {
    for (start, report) in [
        ("try { item a { fail } }; item b", "ran charge, not stored"),
        ("item a; item b", "ran charge, stored"),
        ("try { step a { fail } }; step b", "ran charge, stored"),
    ] {
        let first = format!("{start}; decide order; step charge {{ fail }}");
        let shop =
            check(RECOMMENDED.with_recover_from(), &[(&first, "ran a, ran b, ran order, ran charge, 500")]).await;
        shop.check(&[("recover_from { step charge }", report)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn on_a_layer_with_both_functions_only_a_new_step_of_recover_blocks_retries() {
    let mode = RESUMABLE.with_recover().with_recover_from();
    let retry = "decide order; step charge; step ship";
    let refunds = ("recover { read charge; step refund; respond 502 }", "ran refund, not stored");
    check(mode, &[CHARGED, refunds, (retry, "409")]).await;
    let decided = ("decide order; step charge; fail", "ran order, ran charge, 500");
    let ships = ("recover_from { step charge; step ship { fail } }", "ran ship, not stored");
    check(mode, &[decided, ships, (retry, "ran ship, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn recover_may_drop_a_step_that_an_operator_has_retracted() {
    let shop = check(RESUMABLE.with_recover(), &[IN_DOUBT]).await;
    assert_eq!(shop.operator().retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
    shop.check(&[("recover { respond 410 }", "stored")]).await;
}

#[tokio::test(start_paused = true)]
async fn recover_from_may_succeed_without_a_finished_step_only_if_it_replays_a_later_one() {
    let mode = RESUMABLE.with_recover_from();
    let both = ("decide order; step charge; step ship; fail", "ran order, ran charge, ran ship, 500");
    check(mode, &[both, ("recover_from { step ship }", "stored")]).await;
    check(mode, &[both, ("recover_from { step ship; respond 404 }", "not stored")]).await;
    check(mode, &[both, ("recover_from { step charge }", "not stored")]).await;
    let joined = "decide order; join { step charge { sleep 2s; fail }; step ship { sleep 1s } }";
    check(mode, &[(joined, "ran order, ran charge, ran ship, 500"), ("recover_from { step ship }", "not stored")])
        .await;
}

#[tokio::test(start_paused = true)]
async fn recover_from_blocks_retries_once_it_has_skipped_an_unresolved_step_and_started_a_new_one() {
    let first = ("decide order; step charge { fail }", "ran order, ran charge, 500");
    let recovery = ("recover_from { skip charge; step refund; fail }", "ran refund, not stored");
    check(RESUMABLE.with_recover_from(), &[first, recovery, ("decide order; step charge", "409")]).await;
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
