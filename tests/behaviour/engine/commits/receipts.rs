//! A receipt also saves the decisions and names the calls that the step list lacks.

use crate::engine::harness::*;

const SOLD_OUT: &str = "commit book; respond 404";

/// An item whose optional mail is retracted.
const PAYOUT: &str = "item pay# { skip mail#; try { step mail# { retract mail#; fail } } }; ";

/// Repeats a part of a script or a report, with the numbers from 1 in place of `#`.
fn times(count: usize, part: &str) -> String {
    (1..=count).map(|number| part.replace('#', &number.to_string())).collect()
}

/// Returns a shop whose first attempt has retracted `mail1` to `mail5`, and has ended with this row.
async fn after_five_unsent_calls((script, report): Row<'_>) -> Scenario {
    let unsent = times(5, "try { step mail# { retract mail#; fail } }; ");
    let mails = times(5, "ran mail#, ");
    check(RECOMMENDED, &[(&format!("step hold; {unsent}{script}"), &format!("ran hold, {mails}{report}"))]).await
}

#[tokio::test(start_paused = true)]
async fn a_receipt_saves_up_to_four_decisions_without_a_write_of_the_list() {
    let four = "decide a; decide b; decide c; decide d";
    let first = format!("store fails every renew; {four}; commit book; crash");
    let retry = format!("{four}; commit book");
    check(RESUMABLE, &[(&first, "ran a, ran b, ran c, ran d, ran book, committed book, 500"), (&retry, "201")]).await;
    let five = format!("store fails every renew; {four}; decide e; commit book");
    check(RESUMABLE, &[(&five, "ran a, ran b, ran c, ran d, ran e, book got Store, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_response_needs_no_confirmed_write_if_a_receipt_has_its_decision() {
    let in_receipt = "decide price; commit book; store loses reply to next complete";
    let after_receipt = "commit book; decide price; store loses reply to next complete";
    check(RESUMABLE, &[(in_receipt, "ran price, ran book, committed book, 201")]).await;
    check(RESUMABLE, &[(after_receipt, "ran book, committed book, ran price, 503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_one_receipt_only_names_is_saved_by_the_next() {
    let first = (
        "join { decide price { sleep 2s }; commit book { send; arrive book; sleep 3s } }; commit next; crash",
        "ran price, ran book, committed book, ran next, committed next, 500",
    );
    check(RESUMABLE, &[first, ("decide price; commit book; commit next", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_keeps_its_place_before_the_decision_after_a_crash() {
    let first = ("commit book; decide order; step a; crash", "ran book, committed book, ran order, ran a, 500");
    check(RESUMABLE.with_recover_from(), &[first, ("recover_from { step a; step b }", "ran b, stored")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_side_effect_does_not_become_unresolved_because_a_receipt_names_it() {
    let fails = ("skip a; try { commit a { fail } }; commit book; fail", "ran a, ran book, committed book, 500");
    check(RESUMABLE, &[fails, (SOLD_OUT, "404")]).await;
    let crashes = ("skip a; try { commit a { fail } }; commit book; crash", "ran a, ran book, committed book, 500");
    check(RECOMMENDED, &[crashes, ("commit book; step a { retract a; fail }", "ran a, 500"), (SOLD_OUT, "404")]).await;
    let unrecorded = "skip a; store fails every renew; try { step a }; store heals; commit book; fail";
    check(RESUMABLE, &[(unrecorded, "a got Store, ran book, committed book, 500"), (SOLD_OUT, "404")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_receipt_that_names_a_step_serves_as_its_intent() {
    let first = "skip a; store fails every renew; try { step a }; commit book; step a { crash }";
    check(RESUMABLE, &[(first, "a got Store, ran book, committed book, ran a, 500"), (SOLD_OUT, "503")]).await;
}

/// The receipt shows a call whose intent was not recorded, because plain mode has made it.
#[tokio::test(start_paused = true)]
async fn a_call_that_a_receipt_names_is_unresolved_until_an_operator_retracts_it() {
    let mut scenario = check(PLAIN.with_recover(), &[("step a { retract a; fail }", "ran a, 500")]).await;
    scenario.mode = PLAIN;
    scenario.check(&[("try { step a { fail } }; commit book; crash", "ran a, ran book, committed book, 500")]).await;
    scenario.mode = PLAIN.with_recover();
    scenario.check(&[(SOLD_OUT, "503")]).await;
    assert_eq!(scenario.operator().retract_step(&id("k"), "a").await.unwrap(), Settled::Done);
    scenario.check(&[(SOLD_OUT, "404")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_stays_unsent_if_a_later_attempt_commits_without_it() {
    let retracted = ("step hold; step a { retract a; fail }", "ran hold, ran a, 500");
    let omitted = ("step hold; commit book; step ship; fail", "ran book, committed book, ran ship, 500");
    let sent = ("step hold; commit book; step a { crash }", "ran book, committed book, ran a, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        let scenario = check(mode, &[retracted, omitted]).await;
        assert_eq!(scenario.operator().resume(&id("k")).await.unwrap(), Settled::Done);
        scenario.check(&[("step hold; commit book; step ship", "201")]).await;
        // If the attempt does make the call afterwards, the record shows it.
        check(mode, &[retracted, sent, ("step hold; commit book; respond 404", "503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_that_has_failed_to_start_again_keeps_its_place_before_a_commit() {
    let first =
        ("step hold; try { step a { retract a; fail } }; commit book { fail }", "ran hold, ran a, ran book, 500");
    let second = (
        "step hold; store fails every renew; try { step a }; store heals; commit book; crash",
        "a got Store, ran book, committed book, 500",
    );
    check(RECOMMENDED, &[first, second, ("step hold; step a; commit book", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_that_the_layer_has_failed_keeps_its_place_before_a_commit() {
    let first = ("try { step a { retract a; fail } }; step b; commit book { fail }", "ran a, ran b, ran book, 500");
    let second = ("try { step a }; step b; commit book; crash", "a got Changed, ran book, committed book, 500");
    check(RECOMMENDED, &[first, second, ("try { step a }; step b; commit book", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_needs_no_write_for_five_unsent_calls_that_its_receipt_omits() {
    let scenario = after_five_unsent_calls(("commit book { fail }", "ran book, 500")).await;
    scenario.check(&[("step hold; store fails every renew; commit book", "ran book, committed book, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_commit_starts_once_the_list_has_its_five_skipped_calls() {
    let skips = times(5, "skip mail#; ");
    for (rest, report) in [
        ("commit book", "ran book, committed book, 201"),
        ("store fails every renew; commit book", "book got Store, 500"),
    ] {
        let scenario = after_five_unsent_calls(("commit book { fail }", "ran book, 500")).await;
        scenario.check(&[(&format!("step hold; {skips}{rest}"), report)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn five_retracted_calls_stay_unsent_if_a_later_attempt_crashes_in_a_commit() {
    let scenario = after_five_unsent_calls(("fail", "500")).await;
    scenario.check(&[("step hold; commit book { crash }", "ran book, 500")]).await;
    scenario.check(&[("step hold; commit book", "ran book, committed book, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_is_repeated_after_five_items_that_have_each_retracted_a_call() {
    let first = times(5, PAYOUT) + "commit book { fail }";
    let report = times(5, "ran pay#, ran mail#, ") + "ran book, 500";
    let retry = times(5, PAYOUT) + "commit book";
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[(&first, &report), (&retry, "ran book, committed book, 201")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_receipts_of_repeated_commits_do_not_grow_with_the_number_of_skipped_calls() {
    const PAYOUTS: usize = 15;
    let handler = |book| times(PAYOUTS, &format!("skip mail#; {PAYOUT}{book}; ")) + "fail";
    let failed = times(PAYOUTS, "ran pay#, ran mail#, ran book#, ") + "500";
    let committed = times(PAYOUTS, "ran book#, committed book#, ") + "500";
    for mode in [RESUMABLE, RECOMMENDED] {
        let scenario = check(mode, &[(&handler("try { commit_item book# { fail } }"), &failed)]).await;
        scenario.check(&[(&handler("commit_item book#"), &committed)]).await;

        let mut record = scenario.record().await;
        let receipts = scenario.database.receipts(&id("k"), record.token).await.unwrap().unwrap();
        assert_eq!(receipts.len(), PAYOUTS, "{mode:?}");
        for receipt in receipts {
            record.steps = Some(receipt);
            let named = record.decode_steps().unwrap();
            assert!(named.len() <= 5, "{mode:?}: {named:?}");
        }
    }
}

/// Each write finds a new decision to save, so a limit on the rounds or the time of a call's start would fail the item.
#[tokio::test(start_paused = true)]
async fn an_item_starts_however_long_concurrent_decisions_keep_it_writing() {
    let slow_writes = times(70, "store delays next renew by 200ms; ");
    let decisions = times(80, "decide price# { sleep 170ms }; ");
    let handler = format!("{slow_writes}join {{ item mail; do {{ {decisions} }} }}");
    let report = times(80, "ran price#, ") + "ran mail, 201";
    check(RESUMABLE, &[(&handler, &report)]).await;
}
