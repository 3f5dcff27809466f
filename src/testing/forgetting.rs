//! Conformance cases for `erase`, `forget` and `amend`.

use std::{
    mem,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use http::StatusCode;
use tokio::time::sleep;

use super::support::{
    Holder, LONG, RETENTION, SHORT, TOLERANCE, abandoned, acquired, assert_unchanged, at_once, existing, held,
    lifetimes, response, until_available,
};
use crate::{
    response::StoredResponse,
    store::{Fenced, Filter, Page, Phase, Record, State, Store, Token},
};

/// Erasing changes only the response, can be repeated, and is not undone by a repeated completion.
pub async fn erasing_replaces_the_response_and_nothing_else(store: &dyn Store) {
    let holder = abandoned(store).await.successor(LONG);
    acquired(holder.claim().await, 2);
    assert_eq!(holder.complete(&response("personal data"), RETENTION).await, Fenced::Applied);
    let expected = Record { state: State::Completed(status()), ..holder.record().await };
    for _ in 0..2 {
        assert_eq!(erase(&holder, holder.claim.token).await, Fenced::Applied);
        assert_unchanged(&expected, &holder.record().await);
        assert_eq!(holder.complete(&response("personal data"), RETENTION).await, Fenced::Applied);
        assert_unchanged(&expected, &existing(holder.rival(LONG).claim().await));
    }
}

/// Erasing neither prolongs a record nor brings an expired one back.
pub async fn an_erased_record_ends_with_its_retention(store: &dyn Store) {
    let holder = erased_and_outwaited(store).await;
    holder.until_absent().await;
    assert_eq!(erase(&holder, holder.claim.token).await, Fenced::Lost, "an expired record was erased");
    assert_eq!(forget(&holder, holder.claim.token).await, Fenced::Lost, "an expired record was forgotten");
    acquired(holder.rival(LONG).claim().await, 1);
}

/// Erases a record before it expires, and waits for its retention.
async fn erased_and_outwaited(store: &dyn Store) -> Holder<'_> {
    for retention in lifetimes() {
        let holder = completed(store, retention).await;
        if erase(&holder, holder.claim.token).await == Fenced::Applied {
            sleep(retention).await;
            return holder;
        }
        assert_eq!(holder.lookup().await, None, "a completed record was not erased");
    }
    panic!("`erase`: no record could be erased before it expired");
}

/// No claim acquires a key during `erase`. A store that deletes and rewrites the record must do both atomically.
pub async fn no_claim_is_acquired_while_a_record_is_erased(store: &dyn Store) {
    let holder = completed(store, RETENTION).await;
    let calls = AtomicUsize::new(0);
    at_once(1, || async {
        let is_eraser = calls.fetch_add(1, Ordering::Relaxed) == 0;
        for _ in 0..20 {
            if is_eraser {
                assert_eq!(erase(&holder, holder.claim.token).await, Fenced::Applied);
            } else {
                let rival = holder.rival(LONG);
                let record = existing(until_available(|| store.claim(&rival.id, &rival.claim)).await);
                assert_eq!(record.token, holder.claim.token);
            }
        }
    })
    .await;
}

/// A forgotten key starts at attempt 1, and the old token cannot touch its next record.
pub async fn a_forgotten_key_is_claimed_as_new(store: &dyn Store) {
    let holder = completed(store, RETENTION).await;
    assert_eq!(forget(&holder, holder.claim.token).await, Fenced::Applied);
    assert_eq!(holder.lookup().await, None);
    let next = holder.rival(LONG);
    acquired(next.claim().await, 1);
    assert_eq!(next.complete(&response("second"), RETENTION).await, Fenced::Applied);
    assert_untouched(&next, holder.claim.token).await;
}

/// Records that are absent, in flight, abandoned or have another token stay as they are.
pub async fn only_a_completed_record_with_its_token_is_erased_or_forgotten(store: &dyn Store) {
    let absent = Holder::new(store, LONG);
    assert_eq!(erase(&absent, absent.claim.token).await, Fenced::Lost);
    assert_eq!(forget(&absent, absent.claim.token).await, Fenced::Lost);
    assert_eq!(absent.lookup().await, None);
    for holder in [held(store, LONG).await, abandoned(store).await] {
        assert_untouched(&holder, holder.claim.token).await;
    }
    assert_untouched(&completed(store, RETENTION).await, Token::random()).await;
}

/// Amending replaces the response and the token of a completed record, and changes no other record.
pub async fn amending_replaces_the_response_and_the_token(store: &dyn Store) {
    let (new_token, new) = (Token::random(), response("the true outcome"));
    let absent = Holder::new(store, LONG);
    assert_eq!(amend(&absent, absent.claim.token, new_token, RETENTION).await, Fenced::Lost);
    assert_eq!(absent.lookup().await, None);
    for holder in [held(store, LONG).await, abandoned(store).await] {
        let before = holder.record().await;
        assert_eq!(amend(&holder, holder.claim.token, new_token, RETENTION).await, Fenced::Lost);
        assert_unchanged(&before, &holder.record().await);
    }
    let holder = failed(store, RETENTION).await;
    let expected = Record { token: new_token, state: State::Completed(new.clone()), ..holder.record().await };
    for (next, fenced) in [(new_token, Fenced::Applied), (Token::random(), Fenced::Lost)] {
        assert_eq!(amend(&holder, holder.claim.token, next, Duration::MAX).await, fenced);
        assert_unchanged(&expected, &existing(holder.rival(LONG).claim().await));
    }
    assert_eq!(holder.complete(&status(), RETENTION).await, Fenced::Lost, "a repeated completion has the old token");
    assert_untouched(&holder, holder.claim.token).await;
    if let Some(listing) = store.as_inspect() {
        let (filter, mut page) = (Filter::new().scope(holder.id.scope().clone()), Page::default());
        while page.records.is_empty() {
            page = listing.list(&filter, page.next.as_ref(), 1000).await.expect("list");
            assert!(page.next.is_some() || !page.records.is_empty(), "the record is not listed");
        }
        assert!(matches!(page.records[0].phase, Phase::Completed { status, .. } if status == new.status()), "{page:?}");
    }
    assert_eq!(forget(&holder, new_token).await, Fenced::Applied);
}

/// An amended record expires after its new retention, whether that ends before or after the old one.
pub async fn an_amended_record_ends_with_its_new_retention(store: &dyn Store) {
    let (holder, new_token) = (failed(store, RETENTION).await, Token::random());
    assert_eq!(amend(&holder, holder.claim.token, new_token, SHORT.term).await, Fenced::Applied);
    holder.until_absent().await;
    assert_eq!(amend(&holder, new_token, Token::random(), RETENTION).await, Fenced::Lost, "it had expired");
    for retention in lifetimes() {
        let holder = failed(store, retention).await;
        if amend(&holder, holder.claim.token, new_token, RETENTION).await == Fenced::Applied {
            sleep(retention + TOLERANCE).await;
            store.purge(1000).await.expect("purge");
            assert!(holder.lookup().await.is_some(), "an amended record ended with its old retention");
            return;
        }
    }
    panic!("`amend`: no record could be amended before it expired");
}

/// No claim acquires a key during `amend`. A store that deletes and rewrites the record must do both atomically.
pub async fn no_claim_is_acquired_while_a_record_is_amended(store: &dyn Store) {
    let holder = failed(store, RETENTION).await;
    let calls = AtomicUsize::new(0);
    at_once(1, || async {
        let is_operator = calls.fetch_add(1, Ordering::Relaxed) == 0;
        let mut token = holder.claim.token;
        for _ in 0..20 {
            if is_operator {
                let old = mem::replace(&mut token, Token::random());
                assert_eq!(amend(&holder, old, token, RETENTION).await, Fenced::Applied);
            } else {
                let rival = holder.rival(LONG);
                existing(until_available(|| store.claim(&rival.id, &rival.claim)).await);
            }
        }
    })
    .await;
}

async fn assert_untouched(holder: &Holder<'_>, token: Token) {
    let before = holder.record().await;
    assert_eq!(erase(holder, token).await, Fenced::Lost, "it was erased");
    assert_eq!(forget(holder, token).await, Fenced::Lost, "it was forgotten");
    assert_unchanged(&before, &holder.record().await);
}

async fn completed(store: &dyn Store, retention: Duration) -> Holder<'_> {
    let holder = held(store, LONG).await;
    assert_eq!(holder.complete(&response("personal data"), retention).await, Fenced::Applied);
    holder
}

async fn failed(store: &dyn Store, retention: Duration) -> Holder<'_> {
    let holder = held(store, LONG).await;
    let error = StoredResponse::not_replayable(StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(holder.complete(&error, retention).await, Fenced::Applied);
    holder
}

async fn amend(holder: &Holder<'_>, token: Token, new_token: Token, retention: Duration) -> Fenced {
    let new = response("the true outcome");
    until_available(|| holder.store.amend(&holder.id, token, new_token, &new, retention)).await
}

fn status() -> StoredResponse {
    StoredResponse::not_replayable(StatusCode::OK)
}

async fn erase(holder: &Holder<'_>, token: Token) -> Fenced {
    let status = status();
    until_available(|| holder.store.erase(&holder.id, token, &status)).await
}

async fn forget(holder: &Holder<'_>, token: Token) -> Fenced {
    holder.store.forget(&holder.id, token).await.expect("forget")
}
