//! The memory store: the conformance kit, and the guarantees that only this store gives.

use std::{collections::BTreeSet, panic::catch_unwind, sync::Arc, time::Duration};

use support::{calls, concurrency};
use tokio::{task::JoinSet, time::advance};
use tower_idempotency::{
    Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, StoredResponse, WhenFull,
    store::{Claim, Claimed, Fenced, Filter, Inspect, Lease, RecordId, State, Stats, Token},
};

mod conformance {
    tower_idempotency::store_tests!(tower_idempotency::MemoryStore::new());
    tower_idempotency::inspect_tests!(tower_idempotency::MemoryStore::new());
}

mod conformance_of_a_store_in_an_arc {
    use std::sync::Arc;

    use tower_idempotency::{MemoryStore, Store};

    #[tokio::test(flavor = "multi_thread")]
    async fn it_keeps_the_contract() {
        support::calls::run_the_kit(&(Arc::new(MemoryStore::default()) as Arc<dyn Store>)).await;
    }
}

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Lease = Lease { term: Duration::from_secs(30), unsettled: Duration::from_secs(60) };

fn id(number: usize) -> RecordId {
    RecordId::new(Scope::new("tenant"), IdempotencyKey::new(&format!("key-{number}")).unwrap())
}

fn new_claim(lease: Lease) -> Claim {
    Claim::new(Token::random(), Fingerprint::from_bytes([1; 32]), lease)
}

fn response(len: usize) -> StoredResponse {
    StoredResponse::of(&http::Response::new(vec![b'x'; len].into()))
}

/// Claims a new record and returns its token; `None` if the store is full.
async fn claim(store: &MemoryStore, number: usize, lease: Lease) -> Option<Token> {
    let claim = new_claim(lease);
    match store.claim(&id(number), &claim).await {
        Ok(Claimed::Acquired { attempt }) => {
            assert_eq!(attempt, 1);
            Some(claim.token)
        }
        Ok(Claimed::Existing(record)) => panic!("record {number} exists: {record:?}"),
        Err(error) => {
            assert!(error.is_full(), "{error}");
            None
        }
    }
}

async fn complete(store: &MemoryStore, number: usize, token: Token, retention: Duration) {
    let outcome = store.complete(&id(number), token, &response(100), retention).await.unwrap();
    assert_eq!(outcome, Fenced::Applied);
}

async fn settle(store: &MemoryStore, number: usize, retention: Duration) {
    let token = claim(store, number, LEASE).await.unwrap();
    complete(store, number, token, retention).await;
}

async fn state(store: &MemoryStore, number: usize) -> Option<State> {
    store.lookup(&id(number)).await.unwrap().map(|record| record.state)
}

#[tokio::test(start_paused = true)]
async fn leases_and_records_end_at_their_last_nanosecond_and_not_before() {
    let (store, instant) = (MemoryStore::new(), Duration::from_nanos(1));
    let lease = Lease { term: 2 * SECOND, unsettled: SECOND };
    let [left, taken] = [claim(&store, 1, lease).await.unwrap(), claim(&store, 2, lease).await.unwrap()];
    settle(&store, 3, 3 * SECOND).await;
    let takeover = new_claim(LEASE).replacing(taken);
    advance(2 * SECOND - instant).await;
    assert_eq!(state(&store, 1).await, Some(State::InFlight { lease_left: instant }));
    assert!(matches!(store.claim(&id(2), &takeover).await.unwrap(), Claimed::Existing(_)));
    advance(instant).await;
    assert_eq!(state(&store, 1).await, Some(State::Abandoned { since: Duration::ZERO }));
    assert!(matches!(store.claim(&id(2), &takeover).await.unwrap(), Claimed::Acquired { attempt: 2 }));
    advance(SECOND - instant).await;
    assert_eq!(state(&store, 1).await, Some(State::Abandoned { since: SECOND - instant }));
    assert_eq!(state(&store, 3).await, Some(State::Completed(response(100))));
    advance(instant).await;
    assert_eq!((state(&store, 1).await, state(&store, 3).await), (None, None));
    assert_eq!(store.renew(&id(1), left, LEASE, None).await.unwrap(), Fenced::Lost);
    assert_eq!(store.release(&id(1), left).await.unwrap(), Fenced::Lost);
    assert_eq!(store.complete(&id(1), left, &response(100), SECOND).await.unwrap(), Fenced::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_full_store_refuses_new_records_and_nothing_else() {
    let store = MemoryStore::new().max_records(3);
    let abandoned = claim(&store, 1, Lease { term: SECOND, ..LEASE }).await.unwrap();
    let live = claim(&store, 2, LEASE).await.unwrap();
    settle(&store, 3, 50 * SECOND).await;
    advance(SECOND).await;
    assert_eq!(claim(&store, 4, LEASE).await, None);
    assert_eq!(state(&store, 4).await, None);
    let takeover = new_claim(LEASE).replacing(abandoned);
    assert!(matches!(store.claim(&id(1), &takeover).await.unwrap(), Claimed::Acquired { attempt: 2 }));
    assert!(matches!(store.claim(&id(3), &new_claim(LEASE)).await.unwrap(), Claimed::Existing(_)));
    assert_eq!(store.renew(&id(2), live, LEASE, None).await.unwrap(), Fenced::Applied);
    complete(&store, 2, live, 50 * SECOND).await;
    assert_eq!(store.release(&id(1), takeover.token).await.unwrap(), Fenced::Applied);
    claim(&store, 4, LEASE).await.unwrap();
    assert_eq!(claim(&store, 5, LEASE).await, None);
}

/// A claim removes a few expired records only, so that its own one may still be there.
#[tokio::test(start_paused = true)]
async fn a_claim_finds_its_own_record_expired_behind_many_others() {
    let store = MemoryStore::new();
    for number in 0..5000 {
        settle(&store, number, SECOND).await;
    }
    settle(&store, 5000, 2 * SECOND).await;
    advance(3 * SECOND).await;
    assert!(claim(&store, 5000, LEASE).await.is_some());
    assert!(store.len() > 4900, "{store:?}");
}

#[test]
fn debug_output_shows_how_much_is_held_and_may_be() {
    let shown = format!("{:?}", MemoryStore::new().max_records(4711));
    assert!(shown.contains("4711"), "{shown}");
}

#[tokio::test(start_paused = true)]
async fn claims_of_one_key_remove_what_expired_anywhere() {
    let store = MemoryStore::new();
    for number in 0..200 {
        settle(&store, number, SECOND).await;
    }
    advance(SECOND).await;
    for _ in 0..1000 {
        let token = claim(&store, 1000, LEASE).await.unwrap();
        assert_eq!(store.release(&id(1000), token).await.unwrap(), Fenced::Applied);
    }
    assert!(store.is_empty(), "{store:?}");
}

#[tokio::test(start_paused = true)]
async fn a_purge_removes_exactly_what_is_over_up_to_its_limit() {
    let store = MemoryStore::new();
    for number in 0..1000 {
        settle(&store, number, if number < 900 { SECOND } else { 50 * SECOND }).await;
    }
    for number in 1000..1010 {
        claim(&store, number, LEASE).await.unwrap();
    }
    assert_eq!(store.purge(usize::MAX).await.unwrap(), 0);
    advance(SECOND).await;
    assert_eq!(store.purge(0).await.unwrap(), 0);
    assert_eq!(store.purge(7).await.unwrap(), 7);
    assert_eq!(store.len(), 1003);
    assert_eq!(store.purge(893).await.unwrap(), 893);
    assert_eq!(store.purge(100).await.unwrap(), 0);
    assert_eq!(store.len(), 110);
    advance(LEASE.term).await;
    assert_eq!(store.purge(usize::MAX).await.unwrap(), 0, "abandoned records are kept for their unsettled term");
    advance(LEASE.unsettled).await;
    assert_eq!(store.purge(usize::MAX).await.unwrap(), 110);
    assert_eq!((store.len(), store.bytes()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_limit_holds_under_concurrency_and_nothing_is_left_behind() {
    let store = Arc::new(MemoryStore::new().max_records(16));
    let mut tasks = JoinSet::new();
    for task in 0..16 {
        let store = Arc::clone(&store);
        tasks.spawn(async move {
            for round in 0..500 {
                let number = task * 1000 + round;
                // Another claim may have taken the room that this one made.
                let Some(token) = claim(&store, number, LEASE).await else { continue };
                assert!(store.len() <= 16);
                complete(&store, number, token, Duration::ZERO).await;
            }
        });
    }
    tasks.join_all().await;
    store.purge(usize::MAX).await.unwrap();
    assert_eq!((store.len(), store.bytes()), (0, 0));
}

#[test]
fn the_store_works_outside_of_a_runtime() {
    let store = MemoryStore::new();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    let (id, claim) = (id(1), new_claim(LEASE));
    let outcome = store.claim(&id, &claim).as_mut().poll(&mut context);
    assert!(matches!(outcome, std::task::Poll::Ready(Ok(Claimed::Acquired { attempt: 1 }))));
}

#[test]
fn limits_that_make_no_sense_are_refused_when_they_are_set() {
    for nonsense in [
        catch_unwind(|| drop(MemoryStore::new().max_records(0))),
        catch_unwind(|| drop(MemoryStore::new().max_bytes(0))),
        catch_unwind(|| drop(MemoryStore::new().max_bytes(MemoryStore::RECORD_OVERHEAD))),
    ] {
        let message = nonsense.unwrap_err();
        let text = message.downcast_ref::<String>().cloned();
        let text = text.or_else(|| message.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap();
        assert!(text.contains("record"), "{text}");
    }
}

#[tokio::test]
async fn a_limit_changed_later_loses_no_record() {
    let store = MemoryStore::new().max_records(10);
    settle(&store, 1, 50 * SECOND).await;
    let store = store.max_records(5_000_000).max_bytes(1 << 20);
    assert!(matches!(state(&store, 1).await, Some(State::Completed(_))));
    assert_eq!(store.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn bytes_are_bounded_but_a_response_is_never_lost() {
    let record = MemoryStore::RECORD_OVERHEAD + "tenant".len() + "key-1".len();
    let store = MemoryStore::new().max_bytes(2 * record);
    let token = claim(&store, 1, LEASE).await.unwrap();
    claim(&store, 2, LEASE).await.unwrap();
    assert_eq!((store.bytes(), claim(&store, 3, LEASE).await), (2 * record, None));
    complete(&store, 1, token, SECOND).await;
    assert_eq!(state(&store, 1).await, Some(State::Completed(response(100))));
    assert_eq!(store.bytes(), 2 * record + response(100).as_encoded().len());
    assert_eq!(claim(&store, 3, LEASE).await, None);
    advance(SECOND).await;
    claim(&store, 3, LEASE).await.expect("it just fits in the place of the one that is over");
    assert_eq!((store.len(), store.bytes()), (2, 2 * record));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn of_64_tasks_exactly_one_acquires_each_key() {
    let store = Arc::new(MemoryStore::new());
    concurrency::of_64_claims_one_is_acquired([Arc::clone(&store), Arc::clone(&store)], 500).await;
    assert_eq!(store.len(), 500);
}

/// Returns whether another tenant than that of [`id`] gets a new record.
async fn admits(store: &MemoryStore, scope: &str) -> bool {
    let id = RecordId::new(Scope::new(scope), IdempotencyKey::new("k").unwrap());
    store.claim(&id, &new_claim(LEASE)).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_scope_that_has_used_its_share_is_refused_while_others_are_served() {
    for policy in [WhenFull::Refuse, WhenFull::EvictOldestCompleted] {
        // By records, and by bytes, where it is the responses that leave no room for a third key.
        for store in [MemoryStore::new().max_records(20), MemoryStore::new().max_bytes(9000)] {
            settle(&store, 0, SECOND).await;
            let store = store.when_full(policy).scope_share(0.1);
            settle(&store, 1, 9 * SECOND).await;
            assert_eq!(claim(&store, 2, LEASE).await, None);
            assert!(admits(&store, "another").await);
            assert!(matches!(store.claim(&id(0), &new_claim(LEASE)).await, Ok(Claimed::Existing(_))));
            assert!(!format!("{store:?}").contains("tenant"));

            // Expiry and release return the room.
            advance(SECOND).await;
            for _ in 0..10 {
                let token = claim(&store, 2, LEASE).await.unwrap();
                assert_eq!(store.release(&id(2), token).await.unwrap(), Fenced::Applied);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_counts_against_the_share_of_its_scope_until_it_is_erased() {
    let store = MemoryStore::new().max_bytes(20_000).scope_share(0.1);
    let token = claim(&store, 0, LEASE).await.unwrap();
    assert_eq!(store.complete(&id(0), token, &response(2000), SECOND).await.unwrap(), Fenced::Applied);
    assert_eq!(claim(&store, 1, LEASE).await, None);
    assert_eq!(store.erase(&id(0), token, &response(0)).await.unwrap(), Fenced::Applied);
    assert!(claim(&store, 1, LEASE).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_claimed_again_is_neither_expired_nor_evicted_in_place_of_its_forgotten_record() {
    // In the second case, the forgotten record would have expired at the same moment as the new one.
    for retention in [SECOND, LEASE.term + LEASE.unsettled] {
        let store = MemoryStore::new().max_records(1).when_full(WhenFull::EvictOldestCompleted);
        let token = claim(&store, 0, LEASE).await.unwrap();
        complete(&store, 0, token, retention).await;
        assert_eq!(store.forget(&id(0), token).await.unwrap(), Fenced::Applied);
        claim(&store, 0, LEASE).await.unwrap();

        advance(SECOND).await;
        assert_eq!(store.purge(10).await.unwrap(), 0);
        assert_eq!(claim(&store, 1, LEASE).await, None);
        assert!(matches!(state(&store, 0).await, Some(State::InFlight { .. })), "{retention:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_of_old_records_includes_those_of_exactly_that_age() {
    let store = MemoryStore::new();
    claim(&store, 0, LEASE).await.unwrap();
    advance(SECOND).await;
    for (age, listed) in [(SECOND, 1), (SECOND + Duration::from_nanos(1), 0)] {
        assert_eq!(Stats::of(&store, &Filter::new().older_than(age)).await.unwrap().in_flight, listed);
    }
}

#[tokio::test]
async fn a_share_is_a_fraction_and_at_least_one_record_within_the_limits_of_the_store() {
    for fraction in [0.0, -0.5, 5.0, f64::NAN] {
        assert!(catch_unwind(|| MemoryStore::new().scope_share(fraction)).is_err(), "{fraction}");
    }
    let store = MemoryStore::new().scope_share(0.001).max_records(2);
    assert!(admits(&store, "a").await && admits(&store, "b").await && !admits(&store, "c").await);
}

#[tokio::test(start_paused = true)]
async fn eviction_takes_the_completed_record_that_expires_first_and_no_unfinished_one() {
    let store = MemoryStore::new().max_records(3).max_bytes(5000).when_full(WhenFull::EvictOldestCompleted);
    claim(&store, 0, Lease { term: Duration::ZERO, unsettled: SECOND }).await.unwrap();
    settle(&store, 1, Duration::MAX).await;
    settle(&store, 2, 9 * SECOND).await;
    assert!(!admits(&store, &"too large for the store".repeat(300)).await);
    assert_eq!(store.len(), 3);

    for (new, evicted) in [(3, 2), (4, 1)] {
        claim(&store, new, LEASE).await.unwrap();
        assert!(state(&store, evicted).await.is_none() && store.len() == 3);
    }
    assert_eq!(claim(&store, 5, LEASE).await, None);
    assert!(matches!(state(&store, 0).await, Some(State::Abandoned { .. })));
}

#[tokio::test]
async fn overlapping_and_unfinished_listings_hide_no_record_from_each_other() {
    let store = MemoryStore::new();
    let filter = Filter::new();
    let mut lasting = Vec::new();
    // Each listing has its cursor, and the keys that it still has to return.
    let mut listings = Vec::new();
    for round in 0..40 {
        for number in 0..50 {
            let key = format!("{round}-{number}");
            calls::claimed(&store, &key).await;
            lasting.push(key);
        }
        listings.push((None, BTreeSet::from_iter(lasting.iter().cloned())));
        let passing = calls::claimed(&store, "passing").await;
        // The newest listing reads a short page and stays within the first shard, where the next one starts.
        for (age, (after, missing)) in listings.iter_mut().rev().enumerate() {
            let page = store.list(&filter, after.as_ref(), 1 + age / 4).await.unwrap();
            for record in page.records {
                missing.remove(record.key.as_str());
            }
            *after = page.next;
        }
        assert_eq!(store.release(&calls::id("passing"), passing).await.unwrap(), Fenced::Applied);
    }
    for (mut after, mut missing) in listings {
        while let Some(cursor) = after {
            let page = store.list(&filter, Some(&cursor), 500).await.unwrap();
            for record in page.records {
                missing.remove(record.key.as_str());
            }
            after = page.next;
        }
        assert_eq!(missing, BTreeSet::new());
    }
}
