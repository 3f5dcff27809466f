//! A name identifies one call: what happens if it is used twice, or for another kind of call.

use super::app::*;

const A: Action = Step("a", OK);

#[tokio::test(start_paused = true)]
async fn of_two_calls_that_wait_for_one_result_to_be_saved_only_one_gets_it() {
    check(Plain, &[(&[Join(&[A], &[A])], "a a:changed 500"), (&[A], "a:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_result_whose_name_was_used_twice_stays_void_after_a_crash() {
    const BOOK: Action = Commit("a", OK);
    for set_up in [Plain, Resumable] {
        check(set_up, &[(&[A, Try(&[A]), Crash], "a a:changed 500"), (&[A], "a:changed 500")]).await;
        let twice = &[Try(&[Join(&[Commit("a", SLOW)], &[Sleep(1000), BOOK])]), Crash];
        check(set_up, &[(twice, "a a:changed +a 500"), (&[BOOK], "a:changed 500")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replayed_result_stays_valid_if_a_second_call_asks_for_it() {
    check(Resumable, &[(&[A, Fail(500)], "a 500"), (&[A, A], "a:changed 500"), (&[A], "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_stays_void_although_a_receipt_has_saved_it_as_valid() {
    const PRICE: Action = Decide("price", OK);
    const CLASH: Script = &[Sleep(1000), FailWrites, Try(&[PRICE]), Heal];
    let first = &[PRICE, Join(&[Commit("a", &[Statement, Arrive("a"), Sleep(8000)])], CLASH), Commit("b", OK), Crash];
    check(Plain, &[(first, "price a +a price:changed b +b 500"), (&[PRICE], "price:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_that_becomes_a_step_may_be_omitted_only_if_it_has_finished_as_an_item() {
    const NEXT: Script = &[Item("b", OK), Step("c", OK)];
    const AS_STEP: Script = &[A, Fail(500)];
    check(Resumable, &[(&[Item("a", OK), Fail(500)], "a 500"), (AS_STEP, "500"), (NEXT, "b c 201")]).await;
    check(Resumable, &[(&[Item("a", FAILS)], "a 500"), (AS_STEP, "a 500"), (NEXT, "b c:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_with_the_name_of_a_failed_commit_is_recorded_as_a_call_that_may_have_arrived() {
    const CRASHES: Action = Step("a", &[Crash]);
    const FAILED: Script = &[Commit("a", FAILS)];
    check(Resumable, &[(FAILED, "a 500"), (&[Fail(404)], "404")]).await;
    check(Resumable, &[(FAILED, "a 500"), (&[CRASHES], "a 500"), (&[Fail(404)], "503")]).await;
    // The receipt of `b` still names `a` as a commit.
    const BOOK: Action = Commit("b", OK);
    let first = &[Skip("a"), Try(FAILED), BOOK, Crash];
    check(Resumable, &[(first, "a b +b 500"), (&[BOOK], "201")]).await;
    check(Resumable, &[(first, "a b +b 500"), (&[BOOK, CRASHES], "a 500"), (&[BOOK], "503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_name_keeps_its_place_if_a_release_that_stores_no_places_finishes_the_step() {
    let slow = &[
        Try(&[Item("one", &[Step("book", FAILS)])]),
        Retry(&[Step("book", OK), Fail(500)]),
        Rewrite("steps-within", ""),
        Item("mail", OK),
        Item("two", &[Step("book", OK)]),
    ];
    check(Plain, &[(slow, "one book [book 500] mail two book:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_does_not_get_the_result_that_a_retry_has_saved_in_another_place() {
    const BOOK: Action = Step("book", OK);
    let slow = &[Try(&[Step("book", FAILS)]), Retry(&[Item("two", &[BOOK]), Fail(500)]), Item("mail", OK), BOOK];
    check(Plain, &[(slow, "book [two book 500] mail book:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_operators_result_is_valid_although_the_name_of_the_unfinished_step_was_used_twice() {
    const TIMES_OUT: Action = Step("a", &[Sleep(2000), Fail(500)]);
    let shop = check(Resumable, &[(&[Join(&[TIMES_OUT], &[Sleep(1000), A])], "a a:changed 500")]).await;
    assert_eq!(shop.operator().settle_step(&id("k"), "a", &()).await.unwrap(), Settled::Done);
    assert_eq!(shop.attempt(Resumable, &[A]).await, "201");
}

#[tokio::test(start_paused = true)]
async fn a_name_that_is_too_long_leaves_nothing_that_blocks_the_corrected_handler() {
    let name = "n".repeat(256).leak();
    let report = format!("a {name}:changed 500");
    let crashes = vec![A, Try(vec![Step(name, OK)].leak()), Crash].leak();
    let fails = vec![A, Step(name, OK)].leak();
    for set_up in [Plain, Recommended, Resumable] {
        for first in [&*crashes, &*fails] {
            check(set_up, &[(first, &report), (&[A, Step("b", OK)], "b 201")]).await;
        }
    }
}
