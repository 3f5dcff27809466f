//! Model-based tests: every store must give the same result as a small model for each generated call.
//!
//! Durations are either short or long. The test waits for a short duration to expire right after the call that sets it,
//! and a long duration never expires during a test. So the results depend only on the calls, and not on timing. The
//! memory store also runs on Tokio's paused clock, where it must match the model to the nanosecond.

mod batches;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod bookings;
mod conditions;
mod contract;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod failures;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod faults;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod outcomes;
mod subject;

use std::{
    collections::HashMap,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed, TestCaseError, TestRunner},
};
use support::{fresh::Fresh, map_store::MapStore, rounds};
use tokio::time::{advance, sleep};
use tower_idempotency::{
    Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, State, Token},
};

const KEYS: u64 = 600;
const IDS: usize = 3;
const TOKENS: usize = 4;
const SHORT: Duration = Duration::from_millis(1);

/// Longer than a short duration by what the clocks of two processes may differ.
const WAIT: Duration = Duration::from_millis(4);

#[test]
fn a_store_in_memory_behaves_as_the_model_does() {
    check("memory");
}

#[test]
fn a_store_behind_a_cache_behaves_as_the_model_does() {
    check("cached");
}

#[test]
fn a_store_whose_responses_are_encrypted_behaves_as_the_model_does() {
    check("encrypted");
}

#[cfg(feature = "postgres")]
#[test]
fn a_store_in_postgresql_behaves_as_the_model_does() {
    check("postgres");
}

#[cfg(feature = "mysql")]
#[test]
fn a_store_in_mariadb_behaves_as_the_model_does() {
    check("mysql");
}

#[cfg(feature = "redis")]
#[test]
fn a_store_in_redis_behaves_as_the_model_does() {
    check("redis");
}

#[cfg(feature = "sqlite")]
#[test]
fn a_store_in_sqlite_behaves_as_the_model_does() {
    check("sqlite");
}

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
enum Step {
    Claim { id: usize, token: usize, replaces: Option<usize>, fingerprint: u8, lease: Lease },
    Renew { id: usize, token: usize, lease: Lease, steps: Option<u8> },
    Complete { id: usize, token: usize, body: Vec<u8>, retention: Duration },
    Release { id: usize, token: usize },
    Purge { limit: usize },
}

impl Step {
    fn is_short(&self) -> bool {
        match self {
            Self::Claim { lease, .. } | Self::Renew { lease, .. } => [lease.term, lease.unsettled].contains(&SHORT),
            Self::Complete { retention, .. } => *retention == SHORT,
            Self::Release { .. } | Self::Purge { .. } => false,
        }
    }
}

fn duration() -> impl Strategy<Value = Duration> {
    prop_oneof![4 => Just(MINUTE), 2 => Just(Duration::ZERO), 1 => Just(SHORT), 1 => Just(Duration::MAX)]
}

fn step() -> impl Strategy<Value = Step> {
    let (id, token) = (|| 0..IDS, || 0..TOKENS);
    let lease = || (duration(), duration()).prop_map(|(term, unsettled)| Lease { term, unsettled });
    let claim = (id(), token(), prop::option::of(token()), any::<u8>(), lease())
        .prop_map(|(id, token, replaces, fingerprint, lease)| Step::Claim { id, token, replaces, fingerprint, lease });
    let renew = (id(), token(), lease(), any::<Option<u8>>()).prop_map(|(id, token, lease, steps)| Step::Renew {
        id,
        token,
        lease,
        steps,
    });
    let complete = (id(), token(), vec(any::<u8>(), 0..40), duration())
        .prop_map(|(id, token, body, retention)| Step::Complete { id, token, body, retention });
    let release = (id(), token()).prop_map(|(id, token)| Step::Release { id, token });
    let purge = (1..5_usize).prop_map(|limit| Step::Purge { limit });
    prop_oneof![5 => claim, 2 => renew, 3 => complete, 1 => release, 1 => purge]
}

fn check(kind: &str) {
    let store = Fresh::of(kind);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config {
        cases: rounds(100) as u32,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&vec(step(), 1..40), |steps| runtime.block_on(play(&store, &steps)));
    if let Err(error) = outcome {
        panic!("{kind}: {error}");
    }
}

async fn play(store: &Fresh, steps: &[Step]) -> Result<(), TestCaseError> {
    // Names of their own, so that the store need not be emptied.
    static PLAYS: AtomicUsize = AtomicUsize::new(0);
    let scope = format!("play {}", PLAYS.fetch_add(1, Ordering::SeqCst));
    let tokens: [Token; TOKENS] = std::array::from_fn(|_| Token::random());
    let model = MapStore::new(None);
    for (at, step) in steps.iter().enumerate() {
        let (acquired, fenced, existing) = take(store, step, &scope, &tokens).await;
        let expected = take(&model, step, &scope, &tokens).await;
        prop_assert_eq!((acquired, fenced), (expected.0, expected.1), "step {}", at);
        same(at, existing.as_ref(), expected.2.as_ref())?;
        if step.is_short() {
            sleep(WAIT).await;
        }
        for number in 0..IDS {
            let id = id(&scope, number);
            let (record, expected) = (store.lookup(&id).await.unwrap(), model.lookup(&id).await.unwrap());
            same(at, record.as_ref(), expected.as_ref())?;
        }
    }
    Ok(())
}

/// Makes one call, and returns the attempt that was acquired, or what became of a write, or the record in the way.
async fn take(
    store: &dyn Store,
    step: &Step,
    scope: &str,
    tokens: &[Token; TOKENS],
) -> (Option<u32>, Option<Fenced>, Option<Record>) {
    let fenced = match step {
        Step::Claim { id: number, token, replaces, fingerprint, lease } => {
            let mut claim = Claim::new(tokens[*token], Fingerprint::from_bytes([*fingerprint; 32]), *lease);
            claim.replaces = replaces.map(|token| tokens[token]);
            return match store.claim(&id(scope, *number), &claim).await.unwrap() {
                Claimed::Acquired { attempt } => (Some(attempt), None, None),
                Claimed::Existing(record) => (None, None, Some(record)),
            };
        }
        Step::Renew { id: number, token, lease, steps } => {
            let steps = steps.map(|byte| StoredResponse::of(&http::Response::new(vec![byte].into())));
            store.renew(&id(scope, *number), tokens[*token], *lease, steps.as_ref()).await
        }
        Step::Complete { id: number, token, body, retention } => {
            let response = StoredResponse::of(&http::Response::new(body.clone().into()));
            store.complete(&id(scope, *number), tokens[*token], &response, *retention).await
        }
        Step::Release { id: number, token } => store.release(&id(scope, *number), tokens[*token]).await,
        Step::Purge { limit } => {
            assert!(store.purge(*limit).await.unwrap() <= *limit);
            return (None, None, None);
        }
    };
    (None, Some(fenced.unwrap()), None)
}

/// Compares what a store has with what the model has, but for the time that a busy machine takes.
fn same(at: usize, record: Option<&Record>, expected: Option<&Record>) -> Result<(), TestCaseError> {
    let alike = match (record, expected) {
        (None, None) => true,
        (Some(record), Some(expected)) => {
            let state = match (&record.state, &expected.state) {
                (State::InFlight { lease_left: left }, State::InFlight { lease_left: expected }) => {
                    !left.is_zero() && (*left <= MINUTE || *expected > MINUTE)
                }
                (State::Abandoned { .. }, State::Abandoned { .. }) => true,
                (State::Completed(response), State::Completed(expected)) => response == expected,
                _ => false,
            };
            let about = |record: &Record| (record.token, record.fingerprint, record.attempt, record.steps.clone());
            state && about(record) == about(expected)
        }
        _ => false,
    };
    prop_assert!(alike, "step {at}: {record:?} and not {expected:?}");
    Ok(())
}

fn id(scope: &str, number: usize) -> RecordId {
    RecordId::new(Scope::new(scope), IdempotencyKey::new(&format!("key-{number}")).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_store_with_room_behaves_as_the_model_does() {
    play_exactly(MemoryStore::new(), usize::MAX, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_store_refuses_exactly_when_the_model_does() {
    let was_full = play_exactly(MemoryStore::new().max_records(50), 50, 2).await;
    assert!(was_full > 100);
}

/// Plays random calls in step with the model, to the nanosecond and to the byte. Returns how often the store was full.
async fn play_exactly(store: MemoryStore, max_records: usize, seed: u64) -> usize {
    let (mut random, mut was_full) = (Random(seed), 0);
    let (model, mut tokens) = (MapStore::new(None), HashMap::new());
    for step in 0..rounds(30_000) {
        let number = random.below(KEYS);
        let id = id("tenant", number as usize);
        // Often the right token, sometimes that of another key.
        let held = if random.below(10) == 0 { random.below(KEYS) } else { number };
        let token = tokens.get(&held).copied().unwrap_or_else(Token::random);
        let lease = Lease { term: random.duration(), unsettled: random.duration() };
        match random.below(8) {
            0..=3 => {
                let claim = Claim::new(Token::random(), Fingerprint::from_bytes([step as u8; 32]), lease);
                let claim = claim.replacing(token);
                let outcome = store.claim(&id, &claim).await;
                if model.lookup(&id).await.unwrap().is_none() && model.size().0 == max_records {
                    was_full += 1;
                    assert!(outcome.unwrap_err().is_full(), "claim in step {step}");
                } else {
                    let expected = model.claim(&id, &claim).await.unwrap();
                    assert_eq!(format!("{:?}", outcome.unwrap()), format!("{expected:?}"), "claim in step {step}");
                    if matches!(expected, Claimed::Acquired { .. }) {
                        tokens.insert(number, claim.token);
                    }
                }
            }
            4 => {
                assert_eq!(
                    store.renew(&id, token, lease, None).await.unwrap(),
                    model.renew(&id, token, lease, None).await.unwrap()
                )
            }
            5 | 6 => {
                let response = StoredResponse::of(&http::Response::new(vec![b'x'; step % 99].into()));
                let retention = random.duration() * 4;
                let outcome = store.complete(&id, token, &response, retention).await.unwrap();
                let expected = model.complete(&id, token, &response, retention).await.unwrap();
                assert_eq!(outcome, expected, "complete in step {step}");
            }
            _ => assert_eq!(store.release(&id, token).await.unwrap(), model.release(&id, token).await.unwrap()),
        }
        assert_eq!(store.lookup(&id).await.unwrap(), model.lookup(&id).await.unwrap(), "lookup in step {step}");
        if random.below(500) == 0 {
            store.purge(usize::MAX).await.unwrap();
            let (records, bytes) = model.size();
            let bytes = bytes + records * MemoryStore::RECORD_OVERHEAD;
            assert_eq!((store.len(), store.bytes()), (records, bytes), "purge in step {step}");
        }
        advance(Duration::from_micros(random.below(40_000))).await;
    }
    advance(Duration::from_secs(1_000_000)).await;
    store.purge(usize::MAX).await.unwrap();
    assert_eq!((store.len(), store.bytes()), (0, 0));
    was_full
}

/// A linear congruential generator, so that a failure can be repeated.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    /// Nothing now and then, otherwise up to ten seconds, with nanoseconds that no other has.
    fn duration(&mut self) -> Duration {
        if self.below(10) == 0 { Duration::ZERO } else { Duration::from_nanos(self.below(10_000_000_000)) }
    }
}
