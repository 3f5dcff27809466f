//! Conformance cases for completing and releasing records, and for cancel safety.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};

use super::support::*;
use crate::{
    response::StoredResponse,
    store::{Claimed, Fenced, Lease, State, Store},
};

/// `complete`: stores every byte of the response, whatever it contains, up to at least 1 MiB.
pub async fn a_stored_response_is_byte_identical(store: &dyn Store) {
    let every_byte: Bytes = (0..=255).collect();
    let mut with_headers = Response::builder().status(StatusCode::CREATED).body(every_byte.clone()).expect("valid");
    let headers = with_headers.headers_mut();
    for value in ["1", "2", "", "2"] {
        headers.append("x-repeated", HeaderValue::from_static(value));
    }
    let high: Vec<u8> = (0x80..=0xFF).collect();
    headers.append("x-high", HeaderValue::from_bytes(&high).expect("bytes above 0x7F are valid in a header value"));
    let json = Bytes::from_static(b"{ \"a\" : 1.0,\"a\":1.00 ,\n\"b\":\"\\u0000\" }");
    let large: Bytes = every_byte.iter().cycle().take(1 << 20).copied().collect();
    let responses = [
        StoredResponse::of(&with_headers),
        response(Bytes::new()),
        response(json),
        response(large),
        StoredResponse::not_replayable(StatusCode::ACCEPTED),
    ];
    for response in responses {
        let holder = held(store, LONG).await;
        assert_eq!(holder.complete(&response, RETENTION).await, Fenced::Applied);
        let record = holder.record().await;
        assert_eq!((record.token, record.attempt), (holder.claim.token, 1));
        let State::Completed(stored) = record.state else { panic!("not completed: {record:?}") };
        assert!(stored.as_encoded() == response.as_encoded(), "{response:?} was stored, {stored:?} came back");
    }
}

/// `claim`: a completed record is returned with its response, and does not change.
pub async fn a_completed_record_is_reported_to_a_claim(store: &dyn Store) {
    let holder = held(store, LONG).await;
    assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    let claim = &holder.claim;
    let record = existing(holder.rival(LONG).claim().await);
    assert_eq!((record.token, record.fingerprint, record.attempt), (claim.token, claim.fingerprint, 1));
    assert_eq!(record.state, State::Completed(response("done")));
    assert_eq!(holder.record().await, record);
}

/// `complete`: if the record is already completed with this token, nothing changes and the result is `Applied` too.
pub async fn a_repeated_completion_is_applied_and_changes_nothing(store: &dyn Store) {
    let holder = held(store, LONG).await;
    assert_eq!(holder.complete(&response("first"), RETENTION).await, Fenced::Applied);
    let before = holder.record().await;
    for repeated in ["first", "second", ""] {
        assert_eq!(holder.complete(&response(repeated), RETENTION).await, Fenced::Applied);
        assert_eq!(holder.record().await, before, "a repeated completion changed the record");
    }
}

/// `complete`: succeeds for an abandoned record, although its lease has ended.
pub async fn the_holder_of_an_abandoned_record_may_complete_it(store: &dyn Store) {
    let holder = abandoned(store).await;
    assert_eq!(holder.complete(&response("late"), RETENTION).await, Fenced::Applied);
    assert_eq!(holder.record().await.state, State::Completed(response("late")));
}

/// `complete`, after a takeover: the response is that of the new owner, and the attempt number stays.
pub async fn a_taken_over_record_is_completed_by_its_new_owner(store: &dyn Store) {
    let new = abandoned(store).await.successor(LONG);
    acquired(new.claim().await, 2);
    assert_eq!(new.complete(&response("second attempt"), RETENTION).await, Fenced::Applied);
    let claim = &new.claim;
    let record = new.record().await;
    assert_eq!((record.token, record.fingerprint, record.attempt), (claim.token, claim.fingerprint, 2));
    assert_eq!(record.state, State::Completed(response("second attempt")));
}

/// `complete`: does not create an absent record.
pub async fn completing_an_absent_record_is_lost(store: &dyn Store) {
    let nobody = Holder::new(store, LONG);
    assert_eq!(nobody.complete(&response("nobody's"), RETENTION).await, Fenced::Lost);
    assert_eq!(nobody.lookup().await, None);
}

/// "Atomic": if completions and releases with one token race, either the response is stored or the key is released.
pub async fn a_completion_and_a_release_never_both_apply(store: &dyn Store) {
    for _ in 0..5 {
        let holder = held(store, LONG).await;
        let turn = AtomicUsize::new(0);
        let outcomes = at_once(2, || async {
            let completes = turn.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
            let kept = response("kept");
            (completes, if completes { holder.complete(&kept, RETENTION).await } else { holder.release().await })
        })
        .await;
        let completed = outcomes.contains(&(true, Fenced::Applied));
        let released = outcomes.contains(&(false, Fenced::Applied));
        assert!(
            completed != released,
            "\"Atomic\": exactly one of `complete` ({completed}) and `release` ({released}) must apply"
        );
        assert_eq!(holder.lookup().await.is_some(), completed);
    }
}

/// `release`: removes the record, so the next claim creates it anew.
pub async fn a_released_key_is_claimed_as_new(store: &dyn Store) {
    let holder = held(store, LONG).await;
    assert_eq!(holder.release().await, Fenced::Applied);
    assert_eq!(holder.lookup().await, None);
    acquired(holder.rival(LONG).claim().await, 1);
}

/// `release`: an abandoned record can be released too, whatever its attempt number.
pub async fn the_holder_of_an_abandoned_record_may_release_it(store: &dyn Store) {
    let new = abandoned(store).await.successor(SHORT);
    acquired(new.claim().await, 2);
    new.until_abandoned().await;
    assert_eq!(new.release().await, Fenced::Applied);
    acquired(new.rival(LONG).claim().await, 1);
}

/// `release`: a completed record is never released.
pub async fn a_completed_record_cannot_be_released(store: &dyn Store) {
    let holder = held(store, LONG).await;
    assert_eq!(holder.complete(&response("kept"), RETENTION).await, Fenced::Applied);
    let before = holder.record().await;
    assert_eq!(holder.release().await, Fenced::Lost);
    assert_eq!(holder.record().await, before);
}

/// `release`: returns `Lost` for an absent record, and for one that was already released.
pub async fn releasing_an_absent_record_is_lost(store: &dyn Store) {
    assert_eq!(Holder::new(store, LONG).release().await, Fenced::Lost);
    let holder = held(store, LONG).await;
    assert_eq!(holder.release().await, Fenced::Applied);
    assert_eq!(holder.release().await, Fenced::Lost);
}

/// "Fenced": a released token cannot change the record of the next claim.
pub async fn a_released_token_cannot_touch_the_next_record(store: &dyn Store) {
    let old = held(store, LONG).await;
    assert_eq!(old.release().await, Fenced::Applied);
    let new = old.rival(LONG);
    acquired(new.claim().await, 1);
    assert_eq!(old.complete(&response("too late"), RETENTION).await, Fenced::Lost);
    assert_eq!(old.release().await, Fenced::Lost);
    assert_eq!(new.record().await.token, new.claim.token);
}

/// A call that is still not ready after this many polls is dropped for the last time.
const MOST_POLLS: usize = 40;

/// "Cancel safe": a dropped claim blocks its key for its lease at most, and the store stays usable.
pub async fn a_dropped_claim_blocks_its_key_for_its_lease_at_most(store: &dyn Store) {
    for polls in 0..MOST_POLLS {
        let holder = Holder::new(store, Lease { term: Duration::from_millis(100), ..LONG });
        let finished = dropped_after(polls, holder.claim()).await;
        // The dropped claim has taken full effect or none, so the next claim is the first one or takes over. A dropped
        // call may reach the server after the lookup.
        holder.until("absent or abandoned", |record| record.is_none() || is_abandoned(record)).await;
        let next = holder.successor(LONG);
        let waiting = Waiting::start();
        while let Claimed::Existing(_) = next.claim().await {
            waiting.for_what("free").await;
        }
        if finished.is_some() {
            return;
        }
    }
}

/// "Cancel safe": a dropped completion has taken full effect or none, and can be repeated.
pub async fn a_dropped_completion_can_be_repeated(store: &dyn Store) {
    let stored = response("x".repeat(100_000));
    for polls in 0..MOST_POLLS {
        let holder = held(store, LONG).await;
        let finished = dropped_after(polls, holder.complete(&stored, RETENTION)).await;
        let record = holder.record().await;
        assert_eq!(record.token, holder.claim.token);
        assert!(
            is_in_flight(Some(&record)) || record.state == State::Completed(stored.clone()),
            "a dropped completion was partially applied: {record:?}"
        );
        assert_eq!(holder.complete(&stored, RETENTION).await, Fenced::Applied);
        assert_eq!(holder.record().await.state, State::Completed(stored.clone()));
        if finished.is_some() {
            return;
        }
    }
}

/// "Cancel safe": the store stays usable after renewals, releases, lookups and purges are dropped.
pub async fn a_store_stays_usable_when_its_calls_are_dropped(store: &dyn Store) {
    for polls in 0..MOST_POLLS {
        let kept = held(store, LONG).await;
        let freed = held(store, LONG).await;
        let finished = [
            dropped_after(polls, kept.renew(LONG)).await.is_some(),
            dropped_after(polls, freed.release()).await.is_some(),
            dropped_after(polls, kept.lookup()).await.is_some(),
            dropped_after(polls, store.purge(10)).await.is_some(),
        ];
        assert_eq!(kept.renew(LONG).await, Fenced::Applied);
        assert_eq!(kept.record().await.token, kept.claim.token);
        let _either = freed.release().await;
        assert_eq!(freed.lookup().await, None);
        if finished == [true; 4] {
            return;
        }
    }
}
