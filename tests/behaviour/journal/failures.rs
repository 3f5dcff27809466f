//! What may follow a call that has failed or was cancelled.

use super::app::*;

const BOOK: Action = Commit("book", OK);
const REFUND: Action = Step("refund", OK);

#[tokio::test(start_paused = true)]
async fn a_failed_commit_of_an_item_is_blocked_only_by_a_later_step_of_that_item() {
    const FAILED: Action = Try(&[Skip("book"), Commit("book", FAILS)]);
    const REFUNDED: Script = &[Item("one", &[FAILED, REFUND, Fail(500)])];
    const RETRY: Script = &[Item("one", &[BOOK]), Item("two", OK)];
    check(Resumable, &[(REFUNDED, "one book refund 500"), (RETRY, "one book book:changed 500")]).await;
    let other_item = &[Try(&[Item("one", &[FAILED, Fail(500)])]), Item("two", OK), Fail(500)];
    check(Resumable, &[(other_item, "one book two 500"), (RETRY, "one book +book 201")]).await;
    // In plain mode, an unresolved item restricts only the response.
    check(Recommended, &[(REFUNDED, "one book refund 500"), (RETRY, "one book +book two 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_or_a_decision_beside_a_failed_commit_does_not_let_it_commit_after_its_refund() {
    const REFUNDED: Script = &[Sleep(500), Try(&[Commit("book", FAILS)]), REFUND, Fail(500)];
    const BLOCKED: (Script, &str) = (&[BOOK], "book book:changed 500");
    check(Recommended, &[(&[Join(&[Item("mail", SLOW)], REFUNDED)], "mail book refund 500"), BLOCKED]).await;
    check(Recommended, &[(&[Join(&[Decide("price", SLOW)], REFUNDED)], "price book refund 500"), BLOCKED]).await;
    const SLOWLY: Script = &[Try(&[Commit("book", &[Sleep(2000), Fail(500)])]), REFUND, Fail(500)];
    check(Recommended, &[(&[Join(SLOWLY, &[Sleep(1000), Item("mail", OK)])], "book mail refund 500"), BLOCKED]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_waits_again_for_a_failed_call_that_was_repeated_since_the_last_wait() {
    const FAILED: Action = Try(&[Step("a", FAILS)]);
    const GIVEN_UP: Action = Try(&[Step("b", OK)]);
    const BRANCHES: Action = Join(&[Step("b", OK)], &[Sleep(1000), Step("a", OK)]);
    check(Resumable, &[(&[FAILED, GIVEN_UP, FAILED, BRANCHES], "a b:changed a a b 201")]).await;
    check(Resumable, &[(&[FAILED, GIVEN_UP, BRANCHES], "a b:changed b:changed a 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_after_a_cancelled_call_only_if_a_repeat_has_finished_it() {
    const CANCELLED: Action = Cancel(&[Step("a", SLOW)]);
    const SLOW_WRITE: Script = &[FailNext(Operation::Renew, Fault::DelayAfter(Duration::from_secs(2)))];
    let rows: [(Script, _, _); 4] = [
        (&[CANCELLED, Step("a", OK), Fail(402)], "a a 402", "402"),
        (&[CANCELLED, Cancel(&[Step("a", SLOW_WRITE)]), Sleep(2000), Fail(402)], "a a 402", "402"),
        (&[Cancel(&[Commit("a", SLOW)]), Commit("a", OK), Fail(402)], "a a +a 402", "402"),
        (&[CANCELLED, Step("a", &[Fail(402)])], "a a 503", "201"),
    ];
    for (script, first, retry) in rows {
        check(Plain, &[(script, first), (OK, retry)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_wait_for_a_recovery_only_if_it_starts_a_new_step_in_place_of_an_unresolved_one() {
    const ORDER: Action = Decide("order", OK);
    const HOLD: Action = Step("hold", OK);
    const LOST: Script = &[ORDER, HOLD, Step("a", FAILS)];
    const SKIPS: Script = &[HOLD, Skip("a"), Step("b", FAILS)];
    let rows: [(Script, Script, _, _); 6] = [
        (LOST, SKIPS, "b", "409"),
        (LOST, &[HOLD, Step("a", OK), Step("b", FAILS)], "a b", "500"),
        (LOST, &[HOLD, Try(&[Step("a", FAILS)]), Skip("a"), Step("b", FAILS)], "a b", "500"),
        (&[ORDER, HOLD, Step("a", OK), Fail(500)], SKIPS, "b", "500"),
        (&[ORDER, HOLD, Step("a", &[Retract("a"), Fail(500)])], SKIPS, "b", "500"),
        (&[ORDER, HOLD, Skip("a"), Step("a", FAILS)], SKIPS, "b", "500"),
    ];
    for (first, recovery, calls, retry) in rows {
        let shop = check(Completing, &[(first, "order hold a 500")]).await;
        assert_eq!(shop.recover(Completing, recovery).await, calls, "{first:?} {recovery:?}");
        assert_eq!(shop.attempt(Completing, FAILS).await, retry, "{first:?} {recovery:?}");
    }
}
