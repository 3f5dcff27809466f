//! A name identifies one call: what happens if it is used twice, or for another kind of call.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn of_two_calls_that_wait_for_one_result_to_be_saved_only_one_gets_it() {
    check(PLAIN, &[("join { step a; step a }", "ran a, a got Changed, 500"), ("step a", "a got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_result_whose_name_was_used_twice_stays_void_after_a_crash() {
    let step_twice = ("step a; try { step a }; crash", "ran a, a got Changed, 500");
    let commit_twice = (
        "try { join { commit a { sleep 2s }; do { sleep 1s; commit a } } }; crash",
        "ran a, a got Changed, committed a, 500",
    );
    for mode in [PLAIN, RESUMABLE] {
        check(mode, &[step_twice, ("step a", "a got Changed, 500")]).await;
        check(mode, &[commit_twice, ("commit a", "a got Changed, 500")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replayed_result_stays_valid_if_a_second_call_asks_for_it() {
    check(RESUMABLE, &[("step a; fail", "ran a, 500"), ("step a; step a", "a got Changed, 500"), ("step a", "201")])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_stays_void_although_a_receipt_has_saved_it_as_valid() {
    let clash = "do { sleep 1s; store fails every renew; try { decide price }; store heals }";
    let first = format!("decide price; join {{ commit a {{ send; arrive a; sleep 8s }}; {clash} }}; commit b; crash");
    let report = "ran price, ran a, committed a, price got Changed, ran b, committed b, 500";
    check(PLAIN, &[(&first, report), ("decide price", "price got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_that_becomes_a_step_may_be_omitted_only_if_it_has_finished_as_an_item() {
    let next = "item b; step c";
    check(RESUMABLE, &[("item a; fail", "ran a, 500"), ("step a; fail", "500"), (next, "ran b, ran c, 201")]).await;
    let failed = ("item a { fail }", "ran a, 500");
    check(RESUMABLE, &[failed, ("step a; fail", "ran a, 500"), (next, "ran b, c got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_with_the_name_of_a_failed_commit_is_recorded_as_a_call_that_may_have_arrived() {
    let failed = ("commit a { fail }", "ran a, 500");
    check(RESUMABLE, &[failed, ("respond 404", "404")]).await;
    check(RESUMABLE, &[failed, ("step a { crash }", "ran a, 500"), ("respond 404", "503")]).await;
    // The receipt of `b` still names `a` as a commit.
    let first = ("skip a; try { commit a { fail } }; commit b; crash", "ran a, ran b, committed b, 500");
    check(RESUMABLE, &[first, ("commit b", "201")]).await;
    check(RESUMABLE, &[first, ("commit b; step a { crash }", "ran a, 500"), ("commit b", "503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_name_keeps_its_place_if_a_release_that_stores_no_places_finishes_the_step() {
    let slow = "try { item one { step book { fail } } }; retry { item one { step book }; fail }; \
                store clears header steps-within; item mail; item two { step book }";
    check(
        PLAIN,
        &[(slow, "ran one, ran book, retry { ran one, ran book, 500 }, ran mail, ran two, book got Changed, 500")],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_does_not_get_the_result_that_a_retry_has_saved_in_another_place() {
    let slow = "step a; retry { step a; item two { step book }; fail }; item mail; step book";
    check(PLAIN, &[(slow, "ran a, retry { ran two, ran book, 500 }, ran mail, book got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_operators_result_is_valid_although_the_name_of_the_unfinished_step_was_used_twice() {
    let twice = "join { step a { sleep 2s; fail }; do { sleep 1s; step a } }";
    let scenario = check(RESUMABLE, &[(twice, "ran a, a got Changed, 500")]).await;
    assert_eq!(scenario.operator().settle_step(&id("k"), "a", &()).await.unwrap(), Settled::Done);
    scenario.check(&[("step a", "201")]).await;
}

#[tokio::test]
async fn a_list_with_a_duplicate_id_stops_its_loop_midway_in_every_attempt() {
    let once = Once::new(MemoryStore::new()).resumable();
    let runs = Runs::default();
    for _ in 0..3 {
        let own = runs.clone();
        let ran = once.key("payouts", "k").run(async move |attempt| -> Stepped<()> {
            for id in [1, 2, 2, 3] {
                attempt.item(&format!("pay {id}"), async |_| Ok(own.count())).await?;
            }
            Ok(())
        });
        assert!(ran.await.is_err());
        assert_eq!(runs.total(), 2);
    }
}
