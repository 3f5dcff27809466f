//! A receipt also saves the decisions and names the calls that the step list lacks.

use super::app::*;

const BOOK: Action = Commit("book", OK);
const PRICE: Action = Decide("price", OK);
const UNSENT: Action = Step("a", &[Retract("a"), Fail(500)]);
const SOLD_OUT: Script = &[BOOK, Fail(404)];

#[tokio::test(start_paused = true)]
async fn a_receipt_saves_up_to_four_decisions_without_a_write_of_the_list() {
    const FOUR: Action = Try(&[Decide("1", OK), Decide("2", OK), Decide("3", OK), Decide("4", OK)]);
    check(Resumable, &[(&[FailWrites, FOUR, BOOK, Crash], "1 2 3 4 book +book 500"), (&[FOUR, BOOK], "201")]).await;
    check(Resumable, &[(&[FailWrites, FOUR, PRICE, BOOK], "1 2 3 4 price book:store 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_response_needs_no_confirmed_write_if_a_receipt_has_its_decision() {
    const UNCONFIRMED: Action = FailNext(Operation::Complete, Fault::AfterEffect);
    check(Resumable, &[(&[PRICE, BOOK, UNCONFIRMED], "price book +book 201")]).await;
    check(Resumable, &[(&[BOOK, PRICE, UNCONFIRMED], "book +book price 503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_one_receipt_only_names_is_saved_by_the_next() {
    const BOTH: Action = Join(&[Decide("price", SLOW)], &[Commit("book", &[Statement, Arrive("book"), Sleep(3000)])]);
    const NEXT: Action = Commit("next", OK);
    check(Resumable, &[(&[BOTH, NEXT, Crash], "price book +book next +next 500"), (&[PRICE, BOOK, NEXT], "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_commit_keeps_its_place_before_the_decision_after_a_crash() {
    let first = &[BOOK, Decide("order", OK), Step("a", OK), Crash];
    let shop = check(Completing, &[(first, "book +book order a 500")]).await;
    assert_eq!(shop.recover(Completing, &[Step("a", OK), Step("b", OK)]).await, "b");
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_side_effect_does_not_become_unresolved_because_a_receipt_names_it() {
    const FAILED: Action = Try(&[Skip("a"), Commit("a", FAILS)]);
    check(Resumable, &[(&[FAILED, BOOK, Fail(500)], "a book +book 500"), (SOLD_OUT, "404")]).await;
    check(Recommended, &[(&[FAILED, BOOK, Crash], "a book +book 500"), (&[BOOK, UNSENT], "a 500"), (SOLD_OUT, "404")])
        .await;
    let unrecorded = &[Skip("a"), FailWrites, Try(&[Step("a", OK)]), Heal, BOOK, Fail(500)];
    check(Resumable, &[(unrecorded, "a:store book +book 500"), (SOLD_OUT, "404")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_receipt_that_names_a_step_serves_as_its_intent() {
    let first = &[Skip("a"), FailWrites, Try(&[Step("a", OK)]), BOOK, Step("a", &[Crash])];
    check(Resumable, &[(first, "a:store book +book a 500"), (SOLD_OUT, "503")]).await;
}

/// The receipt shows a call whose intent was not recorded, because plain mode has made it.
#[tokio::test(start_paused = true)]
async fn a_call_that_a_receipt_names_is_unresolved_until_an_operator_retracts_it() {
    let shop = check(Recovering, &[(&[UNSENT], "a 500")]).await;
    assert_eq!(shop.attempt(Plain, &[Try(&[Step("a", FAILS)]), BOOK, Crash]).await, "a book +book 500");
    assert_eq!(shop.attempt(Recovering, SOLD_OUT).await, "503");
    assert_eq!(shop.operator().retract_step(&id("k"), "a").await.unwrap(), Settled::Done);
    assert_eq!(shop.attempt(Recovering, SOLD_OUT).await, "404");
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_stays_unsent_if_a_later_attempt_commits_without_it() {
    const HOLD: Action = Step("hold", OK);
    const SHIP: Action = Step("ship", OK);
    const RETRACTED: (Script, &str) = (&[HOLD, UNSENT], "hold a 500");
    for set_up in [Resumable, Recommended] {
        let shop = check(set_up, &[RETRACTED, (&[HOLD, BOOK, SHIP, Fail(500)], "book +book ship 500")]).await;
        assert_eq!(shop.operator().resume(&id("k")).await.unwrap(), Settled::Done);
        assert_eq!(shop.attempt(set_up, &[HOLD, BOOK, SHIP]).await, "201", "{set_up:?}");
        // If the attempt does make the call afterwards, the record shows it.
        let sent = &[HOLD, BOOK, Step("a", &[Crash])];
        check(set_up, &[RETRACTED, (sent, "book +book a 500"), (&[HOLD, BOOK, Fail(404)], "503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_that_has_failed_to_start_again_keeps_its_place_before_a_commit() {
    const HOLD: Action = Step("hold", OK);
    const A: Action = Step("a", OK);
    let attempts: [(Script, _); 3] = [
        (&[HOLD, Try(&[UNSENT]), Commit("book", FAILS)], "hold a book 500"),
        (&[HOLD, FailWrites, Try(&[A]), Heal, BOOK, Crash], "a:store book +book 500"),
        (&[HOLD, A, BOOK], "a 201"),
    ];
    check(Recommended, &attempts).await;
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_that_the_layer_has_failed_keeps_its_place_before_a_commit() {
    const A: Action = Try(&[Step("a", OK)]);
    const B: Action = Step("b", OK);
    const FIRST: (Script, &str) = (&[Try(&[UNSENT]), B, Commit("book", FAILS)], "a b book 500");
    const LAST: (Script, &str) = (&[A, B, BOOK], "a 201");
    check(Recommended, &[FIRST, (&[A, B, BOOK, Crash], "a:changed book +book 500"), LAST]).await;
}
