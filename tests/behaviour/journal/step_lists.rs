//! What the record's step list has to show to the next attempt.

use super::app::*;

const A: Action = Step("a", OK);
const B: Action = Step("b", OK);
const UNREAD: Action = FailNext(Operation::Lookup, Fault::BeforeEffect);

#[tokio::test(start_paused = true)]
async fn a_step_that_could_not_read_the_list_is_not_taken_for_a_renamed_step_later() {
    let second = &[UNREAD, Try(&[A]), B, Fail(500)];
    check(Plain, &[(FAILS, "500"), (second, "a:store b 500"), (&[A, B], "a 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_renamed_step_does_not_run_because_it_could_not_read_the_list() {
    let renamed = &[UNREAD, Try(&[B]), Item("mail", OK), B];
    check(Plain, &[(&[A, Fail(500)], "a 500"), (renamed, "b:store mail b:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_that_the_store_rejects_never_loses_a_decision_to_let_a_step_start() {
    let first = &[Decide("large", OK), A];
    check(Recommended, &[(first, "large a:store 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_a_crash_has_interrupted_may_be_omitted() {
    let first = &[Join(&[Decide("price", SLOW)], &[A, Crash])];
    check(Resumable, &[(first, "price a 500"), (&[A, B], "b 201")]).await;
}

/// The plain layer alone stands for middleware that responds before the retry reaches the inner layer.
#[tokio::test(start_paused = true)]
async fn the_first_commit_of_an_inner_layer_records_that_its_rules_apply() {
    const BOOK: Action = Commit("a", OK);
    let shop = check(Stacked, &[(&[BOOK, Crash], "a +a 500")]).await;
    assert_eq!(shop.attempt(Plain, &[Fail(403)]).await, "503");
    assert_eq!(shop.attempt(Stacked, &[BOOK]).await, "201");
    // Only that commit needs a write.
    check(Stacked, &[(&[BOOK, FailWrites, Commit("b", OK)], "a +a b +b 201")]).await;
    check(Resumable, &[(&[FailWrites, BOOK], "a +a 201")]).await;
}

/// Such a release removes the flag `r` when it sends the call, and keeps the flag `n`, which it does not know.
#[tokio::test(start_paused = true)]
async fn an_unsent_step_that_an_earlier_release_has_sent_since_is_unresolved() {
    for (notes, retry) in [("nr", "404"), ("n", "503")] {
        let shop = check(Resumable, &[(&[Step("a", FAILS)], "a 500")]).await;
        shop.rewrite("steps-notes", notes).await;
        assert_eq!(shop.attempt(Resumable, &[Fail(404)]).await, retry, "{notes}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_result_is_returned_that_a_write_which_has_timed_out_could_still_erase() {
    const LATE: Script = &[Step("b", &[Sleep(6000)])];
    check(Plain, &[(&[FailNext(Operation::Renew, Fault::HangBefore), Join(LATE, &[A])], "b a a:store b:store 500")])
        .await;
    check(Plain, &[(&[FailNext(Operation::Renew, Fault::BeforeEffect), Join(LATE, &[A])], "b a 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_step_is_repeated_without_a_write_unless_it_has_a_new_decision() {
    const LOST: (Script, &str) = (&[Step("a", FAILS)], "a 500");
    const PRICE: Action = Decide("price", OK);
    check(Resumable, &[LOST, (&[FailWrites, Step("a", &[Heal])], "a 201")]).await;
    check(Resumable, &[LOST, (&[FailWrites, PRICE, A], "price a:store 500")]).await;
    check(Resumable, &[LOST, (&[PRICE, Step("a", &[Crash])], "price a 500"), (&[PRICE, A], "a 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_sent_nothing_never_gets_too_old() {
    let rows: [(Script, _); 2] =
        [(&[B, Step("a", &[Retract("a"), Fail(500)])], "a 201"), (&[B, Step("a", FAILS)], "a:changed 500")];
    for (first, retry) in rows {
        let shop = check(Resumable, &[(first, "b a 500")]).await;
        tokio::time::advance(24 * 3600 * SECOND).await;
        assert_eq!(shop.attempt(Resumable, &[B, A]).await, retry);
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_could_not_start_is_not_taken_for_a_step_later() {
    let first = &[FailWrites, Try(&[Commit("a", OK)]), Heal, Fail(500)];
    check(Stacked, &[(first, "a:store 500"), (&[Commit("a", FAILS)], "a 500"), (&[Fail(404)], "404")]).await;
}
