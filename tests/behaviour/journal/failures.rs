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
async fn in_plain_mode_a_commit_is_logged_if_its_item_has_continued_without_it() {
    const FAILED: Action = Try(&[Commit("book", FAILS)]);
    const REFUNDED: (Script, &str) = (&[Item("one", &[FAILED, REFUND, Fail(500)])], "one book refund 500");
    const BOOKED: (Script, &str) = (&[Item("one", &[BOOK]), Item("two", OK)], "one book +book two 201");
    const OTHER_ITEM: Script = &[Try(&[Item("one", &[FAILED, Fail(500)])]), Item("two", OK), Fail(500)];
    let rows: [(&[(Script, &str)], _); 5] = [
        (&[REFUNDED, BOOKED], 1),
        (&[REFUNDED, (&[Item("one", &[FAILED, REFUND])], "one book 201")], 0),
        (&[REFUNDED, (&[Item("one", &[REFUND, BOOK])], "one book +book 201")], 0),
        (&[(&[Item("one", &[REFUND, FAILED, Fail(500)])], "one refund book 500"), BOOKED], 0),
        (&[(OTHER_ITEM, "one book two 500"), (BOOKED.0, "one book +book 201")], 0),
    ];
    for set_up in [Plain, Recommended] {
        for (attempts, warnings) in rows {
            let (log, _guard) = Log::start();
            check(set_up, attempts).await;
            let logged = log.events("step_overtaken", &["WARN", &id("k").key_hash(), "step=\"book\""]);
            assert_eq!(logged.len(), warnings, "{set_up:?}, {attempts:?}");
        }
    }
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
    check(Resumable, &[(rows[1].0, "a a 402"), (OK, "402")]).await;
}

#[tokio::test(start_paused = true)]
async fn retries_wait_for_a_recovery_only_if_it_starts_a_new_step_in_place_of_an_unresolved_one() {
    const ORDER: Action = Decide("order", OK);
    const MAIL: Action = Try(&[Skip("mail"), Step("mail", FAILS)]);
    const LOST: Script = &[ORDER, MAIL, Step("a", FAILS)];
    const SKIPS: Script = &[Skip("mail"), Skip("a"), Step("b", FAILS)];
    let rows: [(Script, Script, _, _); 6] = [
        (LOST, SKIPS, "b", "409"),
        (LOST, &[Skip("mail"), Skip("a"), Commit("b", OK), Crash], "b +b", "409"),
        (LOST, &[Skip("mail"), Step("a", OK), Step("b", FAILS)], "a b", "500"),
        (LOST, &[Try(&[Step("a", FAILS)]), Try(SKIPS), Fail(500)], "a b", "500"),
        (&[ORDER, MAIL, Step("a", OK), Fail(500)], SKIPS, "b", "500"),
        (&[ORDER, MAIL, Step("a", &[Retract("a"), Fail(500)])], SKIPS, "b", "500"),
    ];
    for (first, recovery, calls, retry) in rows {
        let shop = check(Completing, &[(first, "order mail a 500")]).await;
        assert_eq!(shop.recover(Completing, recovery).await, calls, "{first:?} {recovery:?}");
        assert_eq!(shop.attempt(Completing, FAILS).await, retry, "{first:?} {recovery:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_without_a_side_effect_releases_the_key_only_if_no_other_has_run() {
    const DECLINED: Action = Try(&[Nested(FAILS)]);
    check(Resumable, &[(&[DECLINED, Fail(402)], "nested 402"), (OK, "201")]).await;
    check(Resumable, &[(&[Nested(OK), DECLINED, Fail(402)], "nested nested 402"), (OK, "402")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_that_is_stored_after_a_step_is_logged_but_not_one_after_a_decision() {
    let rows: [(Script, _); 2] = [(&[Step("a", OK), Fail(404)], 1), (&[Decide("a", OK), Fail(404)], 0)];
    for (script, warnings) in rows {
        let (log, _guard) = Log::start();
        check(Plain, &[(script, "a 404")]).await;
        assert_eq!(log.events("error_stored_over_steps", &[]).len(), warnings, "{script:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_waits_up_to_a_second_for_another_branch_to_replay_the_step_that_followed_it() {
    const MAIL: Action = Step("mail", OK);
    const FIRST: (Script, &str) = (&[Join(&[Commit("book", FAILS)], &[Sleep(900), MAIL])], "book mail 500");
    check(Recommended, &[FIRST, (&[Join(&[BOOK], &[Sleep(900), MAIL])], "book +book 201")]).await;
    check(Recommended, &[FIRST, (&[Join(&[BOOK], &[Sleep(1100), MAIL])], "book book:changed 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_omitted_unsent_call_blocks_the_work_after_a_crash_until_it_is_skipped_or_retracted() {
    const HOLD: Action = Step("hold", OK);
    const SHIP: Action = Step("ship", OK);
    const BLOCKED: &[(Script, &str)] = &[
        (&[HOLD, Step("mail", &[Retract("mail"), Fail(500)])], "hold mail 500"),
        (&[HOLD, Step("ship", &[Crash])], "ship 500"),
        (&[HOLD, SHIP], "ship 503"),
    ];
    assert_eq!(check(Resumable, BLOCKED).await.attempt(Resumable, &[HOLD, Skip("mail"), SHIP]).await, "201");

    let shop = check(Resumable, BLOCKED).await;
    assert_eq!(shop.operator().retract_step(&id("k"), "mail").await.unwrap(), Settled::Done);
    assert_eq!(shop.attempt(Resumable, &[HOLD, SHIP]).await, "201");
}
