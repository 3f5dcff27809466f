//! Shuttle tests of the memory store: a single owner, fencing and exact counts.

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use shuttle::{check_pct, check_random, future::block_on, thread};

use super::*;
use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, Scope},
    store::State,
};

const SCHEDULES: usize = 3_000;
const LEASE: Lease = Lease { term: Duration::from_secs(600), unsettled: Duration::from_secs(600) };
const ENDED: Lease = Lease { term: Duration::ZERO, ..LEASE };
const DAY: Duration = Duration::from_secs(86_400);

/// Runs a case with random schedules, and with schedules that find bugs with few task switches.
fn check(case: fn()) {
    check_random(case, SCHEDULES);
    check_pct(case, SCHEDULES, 3);
}

fn id(key: usize) -> RecordId {
    RecordId::new(Scope::new("tenant"), IdempotencyKey::new(&format!("k-{key}")).unwrap())
}

fn new_claim() -> Claim {
    Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), LEASE)
}

fn response_of(length: usize) -> StoredResponse {
    StoredResponse::of(&Response::new(Bytes::from(vec![7; length])))
}

fn is_acquired(store: &MemoryStore, key: usize, claim: &Claim) -> bool {
    matches!(block_on(store.claim(&id(key), claim)).unwrap(), Claimed::Acquired { .. })
}

/// Creates a record whose lease has ended, and returns the token of its run.
fn abandoned(store: &MemoryStore) -> Token {
    let claim = new_claim();
    assert!(is_acquired(store, 0, &claim));
    assert_eq!(block_on(store.renew(&id(0), claim.token, ENDED, None)).unwrap(), Fenced::Applied);
    claim.token
}

/// Runs all calls at the same time, and returns their results.
fn at_once<T: Send>(tasks: &[&(dyn Fn() -> T + Sync)]) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = tasks.iter().map(|task| scope.spawn(task)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
fn of_claims_at_once_exactly_one_is_acquired() {
    check(|| {
        let store = MemoryStore::new();
        let claims = || usize::from(is_acquired(&store, 0, &new_claim()));
        assert_eq!(at_once(&[&claims, &claims, &claims, &claims]).iter().sum::<usize>(), 1);
        assert_eq!(store.len(), 1);
    });
}

#[test]
fn of_takeovers_a_late_completion_and_a_release_exactly_one_has_the_record() {
    check(|| {
        let store = MemoryStore::new();
        let token = abandoned(&store);
        let takes_over = || is_acquired(&store, 0, &new_claim().replacing(token));
        let completes = || block_on(store.complete(&id(0), token, &response_of(9), DAY)).unwrap() == Fenced::Applied;
        let outcomes = at_once(&[&takes_over, &takes_over, &completes]);
        assert_eq!(outcomes.iter().filter(|applied| **applied).count(), 1, "{outcomes:?}");
        let record = block_on(store.lookup(&id(0))).unwrap().unwrap();
        match record.state {
            State::Completed(response) => assert!(outcomes[2] && record.token == token && response == response_of(9)),
            State::InFlight { .. } => assert!(!outcomes[2] && record.attempt == 2 && record.token != token),
            State::Abandoned { .. } => panic!("another run has it"),
        }
    });
}

#[test]
fn a_lost_holder_changes_nothing_whenever_it_comes() {
    check(|| {
        let store = MemoryStore::new();
        let lost = abandoned(&store);
        let owner = new_claim().replacing(lost);
        assert!(is_acquired(&store, 0, &owner));
        let outcomes = at_once(&[
            &|| block_on(store.complete(&id(0), lost, &response_of(1), DAY)).unwrap(),
            &|| block_on(store.release(&id(0), lost)).unwrap(),
            &|| block_on(store.renew(&id(0), lost, ENDED, None)).unwrap(),
            &|| block_on(store.complete(&id(0), owner.token, &response_of(2), DAY)).unwrap(),
        ]);
        assert_eq!(outcomes, [Fenced::Lost, Fenced::Lost, Fenced::Lost, Fenced::Applied]);
        let record = block_on(store.lookup(&id(0))).unwrap().unwrap();
        assert_eq!((record.token, record.attempt, record.state), (owner.token, 2, State::Completed(response_of(2))));
    });
}

#[test]
fn an_expired_record_is_claimed_as_new_by_exactly_one_while_it_is_purged() {
    check(|| {
        let store = MemoryStore::new();
        let old = new_claim();
        assert!(is_acquired(&store, 0, &old));
        assert_eq!(
            block_on(store.complete(&id(0), old.token, &response_of(9), Duration::ZERO)).unwrap(),
            Fenced::Applied
        );
        let claims = || usize::from(is_acquired(&store, 0, &new_claim()));
        let purges = || {
            assert!(block_on(store.purge(10)).unwrap() <= 1);
            0
        };
        assert_eq!(at_once(&[&claims, &claims, &purges]).iter().sum::<usize>(), 1);
        assert_eq!(store.len(), 1);
        assert!(matches!(block_on(store.lookup(&id(0))).unwrap().unwrap().state, State::InFlight { .. }));
    });
}

#[test]
fn a_full_store_counts_exactly_and_never_removes_what_is_in_flight() {
    check(|| {
        let store = MemoryStore::new().max_records(2);
        assert!(is_acquired(&store, 0, &new_claim()));
        let settle = |key: usize, retention: Duration| {
            let claim = new_claim();
            match block_on(store.claim(&id(key), &claim)) {
                Ok(Claimed::Acquired { attempt: 1 }) => {
                    let fenced =
                        block_on(store.complete(&id(key), claim.token, &response_of(key * 10), retention)).unwrap();
                    assert_eq!(fenced, Fenced::Applied);
                }
                Err(error) if error.is_full() => {}
                other => panic!("{other:?}"),
            }
        };
        at_once(&[&|| settle(1, DAY), &|| settle(2, Duration::ZERO), &|| settle(3, Duration::ZERO)]);
        assert!(block_on(store.lookup(&id(0))).unwrap().is_some(), "it is in flight");
        block_on(store.purge(10)).unwrap();
        let mut records = 0;
        let mut bytes = 0;
        for id in (0..4).map(id) {
            if let Some(record) = block_on(store.lookup(&id)).unwrap() {
                records += 1;
                bytes += MemoryStore::RECORD_OVERHEAD + id.key().as_str().len() + id.scope().as_str().len();
                if let State::Completed(response) = record.state {
                    bytes += response.as_encoded().len();
                }
            }
        }
        assert!(records <= 2);
        assert_eq!((store.len(), store.bytes()), (records, bytes));
    });
}
