//! When the client gets the handler's own response although a call or the store has failed, and when a 503.

use crate::engine::harness::script::*;

#[tokio::test(start_paused = true)]
async fn no_error_is_stored_while_an_optional_call_is_still_running() {
    let cases: &[(&[_], _, _)] = &[
        (&["step charge; spawn { step mail { sleep 9 } }; sleep 1; skip mail; respond 402"], 503, "charge mail"),
        (&["step charge; timeout 1 { step mail { sleep 9 } }; skip mail; respond 402"], 402, "charge mail"),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_lease_has_ended_sends_no_final_error_if_it_cannot_read_the_steps_of_other_runs() {
    let cases: &[(&[_], _, _)] = &[
        (&["outage; sleep 40; respond 409 NothingDone"], 503, ""),
        (&["outage; sleep 9; respond 409 NothingDone"], 409, ""),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
    let cases: &[(&[_], _, _)] = &[
        (&["decide seat { outage; sleep 40; respond 409 Done }"], 503, ""),
        (&["decide seat { outage; sleep 9; respond 409 Done }"], 409, ""),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_that_cannot_be_saved_is_withheld_only_if_a_recovery_could_contradict_it() {
    let cases: &[(&[_], _, _)] = &[
        (&["decide order; outage; respond 409"], 409, ""),
        (&["step charge; decide seat; outage; respond 409"], 503, "charge"),
    ];
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_response_that_claims_to_have_done_nothing_is_withheld_while_a_commit_may_have_happened() {
    let cases: &[(&[_], _, _)] = &[
        (&["try { commit book { outage } }; respond 409 NothingDone"], 503, "book"),
        (&["try { commit book { outage } }; respond 200 NothingDone"], 503, "book"),
        (&["try { commit book { fail } }; respond 409 NothingDone"], 409, ""),
    ];
    check(PLAIN, cases).await;
    check(RESUMABLE, cases).await;
    check(RECOMMENDED, &[(&["try { step charge { fail } }; respond 409 NothingDone"], 409, "charge")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_success_that_the_handler_marks_as_unfinished_reaches_the_client_and_is_not_stored() {
    for first in ["step charge; respond 202 Interrupted", "step charge; respond 202 NothingDone"] {
        let shop = Shop::new(RESUMABLE);
        assert_eq!([shop.send(first).await, shop.send("step charge").await], [202, 201], "{first}");
        assert_eq!(shop.take_calls(), "charge");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn no_success_is_sent_for_writes_that_are_rolled_back_after_a_failed_decision() {
    use crate::engine::harness::handlers::{MINUTE, Once, OnceError, Rejection};

    let folder = support::sqlite::Folder::new();
    let once = Once::transactional(folder.store().await).resumable().store_timeout(MINUTE);
    let work = once.key("jobs", "k").run(async |attempt| {
        attempt.decide("price", async || Err::<(), _>(())).await.unwrap_err();
        let mut tx = attempt.transaction::<tower_idempotency::SqliteTransaction>().unwrap().begin().await.unwrap();
        sqlx::query("create table orders (id integer)").execute(&mut *tx).await.map(drop)
    });
    assert!(matches!(work.await, Err(OnceError::Refused(Rejection::NotCommitted))));
}
