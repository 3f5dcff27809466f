//! Conformance cases for completing and releasing [records](../../ARCHITECTURE.md#glossary), and for cancel safety.
//!
//! A run ends by storing its response (`complete`) or by freeing its key (`release`), and the layer may drop any call
//! on the way. Each public function is a case that [`store_tests!`](crate::store_tests) runs.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};

use super::support::{
    assert_acquired_as_attempt,
    concurrency::{BURSTS, burst, poll_at_most},
    expect_existing,
    holder::Holder,
    is_abandoned, is_in_flight, response,
    timing::{Deadline, LONG_LEASE, RETENTION, SHORT_LEASE},
};
use crate::{
    response::StoredResponse,
    store::{Claimed, Fenced, Lease, State, Store},
};

/// The limit on the polls of a call that a case about cancel safety drops.
///
/// Those cases drop a call after 0, 1, 2, … polls, to cancel it at each `await` that yields. They stop early once the
/// call finishes before it is dropped.
const POLL_LIMIT: usize = 40;

/// A response can contain any bytes, and be 1 MiB long.
pub async fn a_stored_response_is_byte_identical(store: &dyn Store) {
    for response in awkward_responses() {
        let holder = Holder::completed(store, &response, RETENTION).await;

        let record = holder.read_record().await;
        assert_eq!((record.token, record.attempt), (holder.token(), 1));
        let State::Completed(stored) = record.state else {
            panic!("not completed: {record:?}");
        };
        assert!(stored.as_encoded() == response.as_encoded(), "{response:?} was stored, {stored:?} came back");
    }
}

/// Returns responses that change if a store treats them as text or as JSON, or truncates them.
fn awkward_responses() -> [StoredResponse; 5] {
    const MIB: usize = 1024 * 1024;
    let every_byte: Bytes = (0..=u8::MAX).collect();

    let mut with_headers = Response::builder().status(StatusCode::CREATED).body(every_byte.clone()).expect("valid");
    let headers = with_headers.headers_mut();
    for value in ["1", "2", "", "2"] {
        headers.append("x-repeated", HeaderValue::from_static(value));
    }
    let non_ascii: Vec<u8> = (0x80..=0xFF).collect();
    let non_ascii = HeaderValue::from_bytes(&non_ascii).expect("bytes above 0x7F are valid in a header value");
    headers.append("x-high", non_ascii);

    let unnormalized_json = Bytes::from_static(b"{ \"a\" : 1.0,\"a\":1.00 ,\n\"b\":\"\\u0000\" }");
    let large: Bytes = every_byte.iter().cycle().take(MIB).copied().collect();

    [
        StoredResponse::of(&with_headers),
        response(Bytes::new()),
        response(unnormalized_json),
        response(large),
        StoredResponse::not_replayable(StatusCode::ACCEPTED),
    ]
}

/// `claim` returns the stored response.
pub async fn a_completed_record_is_reported_to_a_claim(store: &dyn Store) {
    let holder = Holder::completed(store, &response("done"), RETENTION).await;

    let reported = expect_existing(holder.rival(LONG_LEASE).claim().await);
    holder.assert_owns_as_attempt(&reported, 1);
    assert_eq!(reported.state, State::Completed(response("done")));
    assert_eq!(holder.read_record().await, reported);
}

/// `complete` is safe to repeat.
pub async fn a_repeated_completion_is_applied_and_changes_nothing(store: &dyn Store) {
    let holder = Holder::completed(store, &response("first"), RETENTION).await;
    let before = holder.read_record().await;

    for body in ["first", "second", ""] {
        assert_eq!(holder.complete(&response(body), RETENTION).await, Fenced::Applied);
        assert_eq!(holder.read_record().await, before, "a repeated completion changed the record");
    }
}

/// `complete` accepts an abandoned record.
pub async fn the_holder_of_an_abandoned_record_may_complete_it(store: &dyn Store) {
    let holder = Holder::abandoned(store).await;

    assert_eq!(holder.complete(&response("late"), RETENTION).await, Fenced::Applied);
    assert_eq!(holder.read_record().await.state, State::Completed(response("late")));
}

/// `complete` keeps the attempt number of a takeover.
pub async fn a_taken_over_record_is_completed_by_its_new_owner(store: &dyn Store) {
    let old = Holder::abandoned(store).await;
    let new = old.successor(LONG_LEASE);
    assert_acquired_as_attempt(new.claim().await, 2);

    assert_eq!(new.complete(&response("second attempt"), RETENTION).await, Fenced::Applied);

    let record = new.read_record().await;
    new.assert_owns_as_attempt(&record, 2);
    assert_eq!(record.state, State::Completed(response("second attempt")));
}

/// `complete` never creates a record.
pub async fn completing_an_absent_record_is_lost(store: &dyn Store) {
    let holder = Holder::new(store, LONG_LEASE);

    assert_eq!(holder.complete(&response("nobody's"), RETENTION).await, Fenced::Lost);
    assert_eq!(holder.lookup().await, None);
}

/// If `complete` races `release`, only one wins.
pub async fn a_completion_and_a_release_never_both_apply(store: &dyn Store) {
    const CALLS_PER_THREAD: usize = 2;

    #[derive(PartialEq)]
    enum Outcome {
        Complete(Fenced),
        Release(Fenced),
    }

    let kept = response("kept");
    for _ in 0..BURSTS {
        let holder = Holder::claim_new(store, LONG_LEASE).await;
        let calls_started = AtomicUsize::new(0);
        let outcomes = burst(CALLS_PER_THREAD, || async {
            let call_index = calls_started.fetch_add(1, Ordering::Relaxed);
            if call_index.is_multiple_of(2) {
                Outcome::Complete(holder.complete(&kept, RETENTION).await)
            } else {
                Outcome::Release(holder.release().await)
            }
        })
        .await;

        let completed = outcomes.contains(&Outcome::Complete(Fenced::Applied));
        let released = outcomes.contains(&Outcome::Release(Fenced::Applied));
        assert!(
            completed != released,
            "\"Atomic\": exactly one of `complete` ({completed}) and `release` ({released}) must apply"
        );
        assert_eq!(holder.lookup().await.is_some(), completed);
    }
}

/// `release` removes the record.
pub async fn a_released_key_is_claimed_as_new(store: &dyn Store) {
    let holder = Holder::claim_new(store, LONG_LEASE).await;

    assert_eq!(holder.release().await, Fenced::Applied);
    assert_eq!(holder.lookup().await, None);
    assert_acquired_as_attempt(holder.rival(LONG_LEASE).claim().await, 1);
}

/// `release` accepts an abandoned record.
pub async fn the_holder_of_an_abandoned_record_may_release_it(store: &dyn Store) {
    let old = Holder::abandoned(store).await;
    let new = old.successor(SHORT_LEASE);
    assert_acquired_as_attempt(new.claim().await, 2);
    new.wait_until_abandoned().await;

    assert_eq!(new.release().await, Fenced::Applied);
    assert_acquired_as_attempt(new.rival(LONG_LEASE).claim().await, 1);
}

/// `release` never removes a response.
pub async fn a_completed_record_cannot_be_released(store: &dyn Store) {
    let holder = Holder::completed(store, &response("kept"), RETENTION).await;
    let before = holder.read_record().await;

    assert_eq!(holder.release().await, Fenced::Lost);
    assert_eq!(holder.read_record().await, before);
}

/// `release` returns `Lost` for an absent record.
pub async fn releasing_an_absent_record_is_lost(store: &dyn Store) {
    let never_claimed = Holder::new(store, LONG_LEASE);
    assert_eq!(never_claimed.release().await, Fenced::Lost);

    let holder = Holder::claim_new(store, LONG_LEASE).await;
    assert_eq!(holder.release().await, Fenced::Applied);
    assert_eq!(holder.release().await, Fenced::Lost);
}

/// `release` invalidates the token.
pub async fn a_released_token_cannot_touch_the_next_record(store: &dyn Store) {
    let old = Holder::claim_new(store, LONG_LEASE).await;
    assert_eq!(old.release().await, Fenced::Applied);
    let new = old.rival(LONG_LEASE);
    assert_acquired_as_attempt(new.claim().await, 1);

    assert_eq!(old.complete(&response("too late"), RETENTION).await, Fenced::Lost);
    assert_eq!(old.release().await, Fenced::Lost);
    assert_eq!(new.read_record().await.token, new.token());
}

/// `claim` is cancel safe.
pub async fn a_dropped_claim_blocks_its_key_for_its_lease_at_most(store: &dyn Store) {
    let lease = Lease { term: Duration::from_millis(100), ..LONG_LEASE };
    for polls in 0..POLL_LIMIT {
        let holder = Holder::new(store, lease);
        let has_finished = poll_at_most(polls, holder.claim()).await.is_some();

        // The dropped claim has taken full effect or none, so the next claim either takes over or is the first one.
        holder.wait_until("absent or abandoned", |record| record.is_none() || is_abandoned(record)).await;

        // The dropped claim may reach the server only after that lookup, so the next claim may still meet its lease.
        let next = holder.successor(LONG_LEASE);
        let deadline = Deadline::start();
        while let Claimed::Existing(_) = next.claim().await {
            deadline.sleep_or_fail("free").await;
        }

        if has_finished {
            return;
        }
    }
}

/// `complete` is cancel safe.
pub async fn a_dropped_completion_can_be_repeated(store: &dyn Store) {
    let large = response("x".repeat(100_000));
    let completed = State::Completed(large.clone());
    for polls in 0..POLL_LIMIT {
        let holder = Holder::claim_new(store, LONG_LEASE).await;
        let has_finished = poll_at_most(polls, holder.complete(&large, RETENTION)).await.is_some();

        let record = holder.read_record().await;
        assert_eq!(record.token, holder.token());
        assert!(
            is_in_flight(Some(&record)) || record.state == completed,
            "a dropped completion was partially applied: {record:?}"
        );

        assert_eq!(holder.complete(&large, RETENTION).await, Fenced::Applied);
        assert_eq!(holder.read_record().await.state, completed);

        if has_finished {
            return;
        }
    }
}

/// `renew`, `release`, `lookup` and `purge` are cancel safe.
pub async fn a_store_stays_usable_when_its_calls_are_dropped(store: &dyn Store) {
    for polls in 0..POLL_LIMIT {
        let kept = Holder::claim_new(store, LONG_LEASE).await;
        let released = Holder::claim_new(store, LONG_LEASE).await;

        let renewal = poll_at_most(polls, kept.renew(LONG_LEASE)).await;
        let release = poll_at_most(polls, released.release()).await;
        let lookup = poll_at_most(polls, kept.lookup()).await;
        let purge = poll_at_most(polls, store.purge(10)).await;
        let have_all_finished = renewal.is_some() && release.is_some() && lookup.is_some() && purge.is_some();

        assert_eq!(kept.renew(LONG_LEASE).await, Fenced::Applied);
        assert_eq!(kept.read_record().await.token, kept.token());

        // The dropped release may or may not have taken effect, so this one can be `Applied` or `Lost`.
        let _ = released.release().await;
        assert_eq!(released.lookup().await, None);

        if have_all_finished {
            return;
        }
    }
}
