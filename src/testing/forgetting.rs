//! Conformance cases for the optional methods that change a completed [record](../../ARCHITECTURE.md#glossary).
//!
//! * [`erase`](Store::erase) replaces the response but keeps the record, so a retry still does not run.
//! * [`forget`](Store::forget) removes the record, so the key can run again.
//! * [`amend`](Store::amend) replaces the response, the token and the retention, as when an operator corrects an error.
//!
//! Each public function is a case that [`forget_tests!`](crate::forget_tests) or [`amend_tests!`](crate::amend_tests)
//! runs.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use http::StatusCode;
use tokio::time::sleep;

use super::support::{
    PURGE_LIMIT, assert_acquired_as_attempt, assert_unchanged,
    concurrency::burst,
    expect_existing,
    holder::Holder,
    response,
    timing::{CLOCK_TOLERANCE, LONG_LEASE, RETENTION, growing_lifetimes, retry_while_unavailable},
};
use crate::{
    response::StoredResponse,
    store::{Fenced, Filter, Inspect, Phase, Record, RecordId, State, Store, Token},
};

/// How many calls each thread makes, one after the other, while claims race against `erase` or `amend`.
const CALLS_PER_RACER: usize = 20;

/// `erase` changes only the response, and can be repeated.
pub async fn erasing_replaces_the_response_and_nothing_else(store: &dyn Store) {
    // The record is in its second attempt, so it shows if `erase` resets the attempt number.
    let holder = Holder::abandoned(store).await.successor(LONG_LEASE);
    assert_acquired_as_attempt(holder.claim().await, 2);
    assert_eq!(holder.complete(&personal_response(), RETENTION).await, Fenced::Applied);
    let expected = Record { state: State::Completed(erased_response()), ..holder.read_record().await };

    for _ in 0..2 {
        assert_eq!(erase(&holder, holder.token()).await, Fenced::Applied);
        assert_unchanged(&expected, &holder.read_record().await);

        // A repeated completion must not bring the erased data back.
        assert_eq!(holder.complete(&personal_response(), RETENTION).await, Fenced::Applied);
        let reported = expect_existing(holder.rival(LONG_LEASE).claim().await);
        assert_unchanged(&expected, &reported);
    }
}

/// `erase` does not change the expiry.
pub async fn an_erased_record_ends_with_its_retention(store: &dyn Store) {
    let holder = erase_and_wait_for_retention(store).await;
    holder.wait_until_expired().await;

    assert_eq!(erase(&holder, holder.token()).await, Fenced::Lost, "an expired record was erased");
    assert_eq!(forget(&holder, holder.token()).await, Fenced::Lost, "an expired record was forgotten");
    assert_acquired_as_attempt(holder.rival(LONG_LEASE).claim().await, 1);
}

/// Completes a record with a short retention, erases it before it expires, and sleeps for that retention.
async fn erase_and_wait_for_retention(store: &dyn Store) -> Holder<'_> {
    for retention in growing_lifetimes() {
        let holder = Holder::completed(store, &personal_response(), retention).await;
        if erase(&holder, holder.token()).await == Fenced::Applied {
            sleep(retention).await;
            return holder;
        }

        // `Lost` is correct only if the record expired before the call arrived.
        assert_eq!(holder.lookup().await, None, "a completed record was not erased");
    }
    panic!("`erase`: no record could be erased before it expired");
}

/// `erase` is atomic.
pub async fn no_claim_is_acquired_while_a_record_is_erased(store: &dyn Store) {
    let holder = Holder::completed(store, &personal_response(), RETENTION).await;

    // The first thread to start erases the record, and all others try to claim it.
    let needs_eraser = AtomicBool::new(true);
    burst(1, || async {
        let is_eraser = needs_eraser.swap(false, Ordering::Relaxed);
        for _ in 0..CALLS_PER_RACER {
            if is_eraser {
                assert_eq!(erase(&holder, holder.token()).await, Fenced::Applied);
            } else {
                let record = expect_rival_to_find_record(&holder).await;
                assert_eq!(record.token, holder.token());
            }
        }
    })
    .await;
}

/// After `forget`, a key starts at attempt 1.
pub async fn a_forgotten_key_is_claimed_as_new(store: &dyn Store) {
    let old = Holder::completed(store, &personal_response(), RETENTION).await;
    assert_eq!(forget(&old, old.token()).await, Fenced::Applied);
    assert_eq!(old.lookup().await, None);

    let new = old.rival(LONG_LEASE);
    assert_acquired_as_attempt(new.claim().await, 1);
    assert_eq!(new.complete(&response("second"), RETENTION).await, Fenced::Applied);

    assert_cannot_erase_or_forget(&new, old.token()).await;
}

/// `erase` and `forget` are fenced.
pub async fn only_a_completed_record_with_its_token_is_erased_or_forgotten(store: &dyn Store) {
    let absent = Holder::new(store, LONG_LEASE);
    assert_eq!(erase(&absent, absent.token()).await, Fenced::Lost);
    assert_eq!(forget(&absent, absent.token()).await, Fenced::Lost);
    assert_eq!(absent.lookup().await, None);

    let in_flight = Holder::claim_new(store, LONG_LEASE).await;
    let abandoned = Holder::abandoned(store).await;
    assert_cannot_erase_or_forget(&in_flight, in_flight.token()).await;
    assert_cannot_erase_or_forget(&abandoned, abandoned.token()).await;

    let completed = Holder::completed(store, &personal_response(), RETENTION).await;
    assert_cannot_erase_or_forget(&completed, Token::random()).await;
}

/// `amend` changes only a completed record.
pub async fn amending_replaces_the_response_and_the_token(store: &dyn Store) {
    let new_token = Token::random();
    assert_only_completed_records_are_amended(store, new_token).await;

    let holder = Holder::completed(store, &error_response(), RETENTION).await;
    let old_token = holder.token();
    let expected =
        Record { token: new_token, state: State::Completed(amended_response()), ..holder.read_record().await };

    assert_eq!(amend(&holder, old_token, new_token, Duration::MAX).await, Fenced::Applied);
    assert_unchanged(&expected, &expect_existing(holder.rival(LONG_LEASE).claim().await));

    // From now on, no write with the old token applies.
    assert_eq!(amend(&holder, old_token, Token::random(), Duration::MAX).await, Fenced::Lost);
    assert_unchanged(&expected, &expect_existing(holder.rival(LONG_LEASE).claim().await));
    let other_response = StoredResponse::not_replayable(StatusCode::OK);
    let repeated = holder.complete(&other_response, RETENTION).await;
    assert_eq!(repeated, Fenced::Lost, "a repeated completion has the old token");
    assert_cannot_erase_or_forget(&holder, old_token).await;

    if let Some(inspect) = store.as_inspect() {
        assert_listed_with_status(inspect, &holder.id, amended_response().status()).await;
    }

    // The new token works. This also removes the record, which would never expire.
    assert_eq!(forget(&holder, new_token).await, Fenced::Applied);
}

/// Checks that `amend` changes no record that is absent, in flight or abandoned, even with the right token.
async fn assert_only_completed_records_are_amended(store: &dyn Store, new_token: Token) {
    let absent = Holder::new(store, LONG_LEASE);
    assert_eq!(amend(&absent, absent.token(), new_token, RETENTION).await, Fenced::Lost);
    assert_eq!(absent.lookup().await, None);

    let in_flight = Holder::claim_new(store, LONG_LEASE).await;
    let abandoned = Holder::abandoned(store).await;
    for holder in [in_flight, abandoned] {
        let before = holder.read_record().await;
        assert_eq!(amend(&holder, holder.token(), new_token, RETENTION).await, Fenced::Lost);
        assert_unchanged(&before, &holder.read_record().await);
    }
}

/// Checks that a listing shows a record as completed with the expected status. The record must be alone in its scope.
async fn assert_listed_with_status(store: &dyn Inspect, id: &RecordId, expected: StatusCode) {
    const PAGE_SIZE: usize = 1000;

    // A page can be empty although more pages follow.
    let filter = Filter::new().scope(id.scope().clone());
    let mut page = store.list(&filter, None, PAGE_SIZE).await.expect("list");
    while page.records.is_empty() {
        let cursor = page.next.expect("the record is not listed");
        page = store.list(&filter, Some(&cursor), PAGE_SIZE).await.expect("list");
    }

    let has_status = matches!(page.records[0].phase, Phase::Completed { status, .. } if status == expected);
    assert!(has_status, "{page:?}");
}

/// `amend` can shorten or extend the retention.
pub async fn an_amended_record_ends_with_its_new_retention(store: &dyn Store) {
    let new_token = Token::random();

    // A shorter retention makes the record expire earlier.
    let holder = Holder::completed(store, &error_response(), RETENTION).await;
    assert_eq!(amend(&holder, holder.token(), new_token, Duration::from_millis(1)).await, Fenced::Applied);
    holder.wait_until_expired().await;
    assert_eq!(amend(&holder, new_token, Token::random(), RETENTION).await, Fenced::Lost, "it had expired");

    // A longer retention keeps the record past its old expiry, also through a purge.
    for old_retention in growing_lifetimes() {
        let holder = Holder::completed(store, &error_response(), old_retention).await;
        let was_in_time = amend(&holder, holder.token(), new_token, RETENTION).await == Fenced::Applied;
        if was_in_time {
            sleep(old_retention + CLOCK_TOLERANCE).await;
            store.purge(PURGE_LIMIT).await.expect("purge");
            assert!(holder.lookup().await.is_some(), "an amended record ended with its old retention");
            return;
        }
    }
    panic!("`amend`: no record could be amended before it expired");
}

/// `amend` is atomic.
pub async fn no_claim_is_acquired_while_a_record_is_amended(store: &dyn Store) {
    let holder = Holder::completed(store, &error_response(), RETENTION).await;

    // The first thread to start amends the record, and all others try to claim it.
    let needs_amender = AtomicBool::new(true);
    burst(1, || async {
        let is_amender = needs_amender.swap(false, Ordering::Relaxed);
        let mut token = holder.token();
        for _ in 0..CALLS_PER_RACER {
            if is_amender {
                let new_token = Token::random();
                assert_eq!(amend(&holder, token, new_token, RETENTION).await, Fenced::Applied);
                token = new_token;
            } else {
                expect_rival_to_find_record(&holder).await;
            }
        }
    })
    .await;
}

/// Checks that `erase` and `forget` with this token return `Lost`, and leave the holder's record unchanged.
async fn assert_cannot_erase_or_forget(holder: &Holder<'_>, token: Token) {
    let before = holder.read_record().await;
    assert_eq!(erase(holder, token).await, Fenced::Lost, "it was erased");
    assert_eq!(forget(holder, token).await, Fenced::Lost, "it was forgotten");
    assert_unchanged(&before, &holder.read_record().await);
}

/// Sends a rival's claim of the holder's record, checks that it is not acquired, and returns the record that it found.
async fn expect_rival_to_find_record(holder: &Holder<'_>) -> Record {
    let rival = holder.rival(LONG_LEASE);
    let claimed = retry_while_unavailable(|| rival.store.claim(&rival.id, &rival.claim)).await;
    expect_existing(claimed)
}

/// Calls `erase` on the holder's record, with the [`erased_response`] as the replacement.
async fn erase(holder: &Holder<'_>, token: Token) -> Fenced {
    let replacement = erased_response();
    retry_while_unavailable(|| holder.store.erase(&holder.id, token, &replacement)).await
}

/// Calls `forget` on the holder's record.
async fn forget(holder: &Holder<'_>, token: Token) -> Fenced {
    holder.store.forget(&holder.id, token).await.expect("forget")
}

/// Calls `amend` on the holder's record, with the [`amended_response`] as the replacement.
async fn amend(holder: &Holder<'_>, token: Token, new_token: Token, retention: Duration) -> Fenced {
    let replacement = amended_response();
    retry_while_unavailable(|| holder.store.amend(&holder.id, token, new_token, &replacement, retention)).await
}

/// Returns the response that a record has before it is erased or forgotten.
fn personal_response() -> StoredResponse {
    response("personal data")
}

/// Returns the response that a record has after it was erased, which is only a status.
fn erased_response() -> StoredResponse {
    StoredResponse::not_replayable(StatusCode::OK)
}

/// Returns the response that a record has before it is amended.
fn error_response() -> StoredResponse {
    StoredResponse::not_replayable(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns the response that a record has after it was amended.
fn amended_response() -> StoredResponse {
    response("the true outcome")
}
