//! Tests under shuttle's interleavings that each call runs once and gets its own result.

use std::{
    future::poll_fn,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    task::Poll,
    time::Duration,
};

use shuttle::{
    check_pct, check_random,
    future::{JoinHandle, block_on, yield_now},
};

use super::*;
use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, Scope},
    store::{
        Claim, Claimed, Lease, Token,
        batch::{Lanes, SendMode, Write, Written},
    },
};

const SCHEDULES: usize = 5_000;

/// Runs a case with random schedules, and with schedules that find bugs with few task switches. Checks that no call is
/// executed twice.
fn check(case: fn(&Arc<Lane<Echo>>)) {
    let run = move || {
        let lane = Arc::new(Lane::new(&Arc::default()));
        case(&lane);
        let mut done = lane.backend.done.lock().unwrap();
        done.sort_unstable();
        assert!(done.is_sorted_by(|one, next| one < next), "{done:?}");
    };
    check_random(run, SCHEDULES);
    check_pct(run, SCHEDULES, 3);
}

/// A store whose statements take several steps, and that returns the number of each call.
#[derive(Default)]
struct Echo {
    /// The numbers of the executed calls.
    done: std::sync::Mutex<Vec<u32>>,
    /// The total weight of the statements in progress: 2 for a single call, and 3 for a batch of several.
    running: AtomicU32,
    /// The total weight of the statements in progress in the lane of takeovers.
    running_takeovers: AtomicU32,
    fails_to_connect: AtomicBool,
    /// Whether the record `k-0` is locked.
    is_locked: AtomicBool,
}

/// A statement that is being sent, until it is done or dropped.
struct UnderWay<'a>(&'a AtomicU32, u32);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, SeqCst);
    }
}

impl Backend for Echo {
    type Session = ();

    fn batching(&self) -> Batching {
        Batching::ByKind
    }

    async fn connect(&self) -> Result<(), StoreError> {
        yield_now().await;
        if self.fails_to_connect.load(SeqCst) { Err(StoreError::unavailable("no connection")) } else { Ok(()) }
    }

    async fn send(&self, (): &mut (), calls: &[Call], mode: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        if self.is_locked.load(SeqCst) && calls.iter().any(|call| call.id.key().as_str() == "k-0") {
            yield_now().await;
            return Err(StoreError::unavailable("the row is locked").with_retry(Retry::RowLocked));
        }
        let is_takeover = |call: &&Call| matches!(&call.write, Write::Claim(claim) if claim.replaces.is_some());
        let takeovers = calls.iter().filter(is_takeover).count();
        assert!(takeovers == 0 || takeovers == calls.len(), "a new claim waits for a takeover");
        let running = if takeovers == 0 { &self.running } else { &self.running_takeovers };
        let _under_way = if mode == SendMode::Batch {
            // An inline call may be in progress at the same time as a batch.
            let weight = if calls.len() > 1 { 3 } else { 2 };
            assert!(running.fetch_add(weight, SeqCst) + weight <= 5, "two batches of a lane are under way");
            Some(UnderWay(running, weight))
        } else {
            None
        };
        let is_ordered = calls.is_sorted_by(|one, next| one.id.key() < next.id.key());
        assert!(is_ordered, "a batch is ordered, and holds one call a record");
        yield_now().await;
        let numbers = calls.iter().map(|call| call.write.token().as_uuid().as_u128() as u32);
        self.done.lock().unwrap().extend(numbers.clone());
        Ok(numbers.map(|attempt| Ok(Written::Claimed(Claimed::Acquired { attempt }))).collect())
    }
}

fn claim(number: u32, record: u32) -> Call {
    let id = RecordId::new(Scope::new("tenant"), IdempotencyKey::new(&format!("k-{record}")).unwrap());
    let lease = Lease { term: Duration::from_secs(1), unsettled: Duration::ZERO };
    let token = Token::from_uuid(uuid::Uuid::from_u128(number.into()));
    Call::new(&id, Write::Claim(Claim::new(token, Fingerprint::from_bytes([0; 32]), lease)))
}

/// Sends a call with a number for a record, and checks that it gets its own result.
async fn call(lane: &Arc<Lane<Echo>>, number: u32, record: u32) -> Result<(), StoreError> {
    let outcome = lane.call(claim(number, record)).await?;
    assert!(matches!(outcome, Written::Claimed(Claimed::Acquired { attempt }) if attempt == number), "{outcome:?}");
    Ok(())
}

/// Sends a call as a task.
fn spawned(lane: &Arc<Lane<Echo>>, number: u32, record: u32) -> JoinHandle<Result<(), StoreError>> {
    let lane = Arc::clone(lane);
    spawn(async move { call(&lane, number, record).await })
}

/// Polls a future once or twice, and drops it.
async fn begin(future: impl Future, polls: u32) {
    let mut future = Box::pin(future);
    for _ in 0..polls {
        let _ = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_ready())).await;
        yield_now().await;
    }
}

#[test]
fn each_caller_gets_its_own_response_and_each_call_is_carried_out_once() {
    check(|lane| {
        block_on(async {
            // Three records for five calls, so some have to wait for the next batch.
            let callers: Vec<_> = (0..5).map(|it| spawned(lane, it, it % 3)).collect();
            for caller in callers {
                caller.await.unwrap().unwrap();
            }
        });
        assert_eq!(lane.backend.done.lock().unwrap().len(), 5);
    });
}

#[test]
fn takeovers_and_new_claims_of_the_same_records_share_no_batch_and_each_is_carried_out_once() {
    check(|lane| {
        let lanes = Arc::new(Lanes::new(Arc::clone(&lane.backend)));
        let send = |number: u32| {
            let lanes = Arc::clone(&lanes);
            let mut call = claim(number, number % 3);
            if let Write::Claim(claim) = &mut call.write {
                claim.replaces = (number >= 3).then_some(claim.token);
            }
            (number, spawn(async move { lanes.write(call).await }))
        };
        for (number, caller) in [0, 1, 2, 3, 4].map(send) {
            let outcome = block_on(caller).unwrap();
            assert!(matches!(outcome, Ok(Written::Claimed(Claimed::Acquired { attempt })) if attempt == number));
        }
        assert_eq!(lane.backend.done.lock().unwrap().len(), 5);
    });
}

#[test]
fn callers_that_go_away_at_any_moment_hold_up_nobody_and_no_call_is_carried_out_twice() {
    check(|lane| {
        block_on(async {
            let stay = [0, 2, 4].map(|it| spawned(lane, it, 0));
            let go = [1, 3].map(|it| {
                let lane = Arc::clone(lane);
                spawn(async move { begin(call(&lane, it, 0), it.min(2)).await })
            });
            for caller in stay {
                caller.await.unwrap().unwrap();
            }
            for caller in go {
                caller.await.unwrap();
            }
            call(lane, 9, 9).await.expect("later calls are served too");
        });
    });
}

#[test]
fn calls_whose_record_somebody_holds_are_told_so_and_no_others_until_it_is_free() {
    check(|lane| {
        lane.backend.is_locked.store(true, SeqCst);
        block_on(async {
            let locked = spawned(lane, 0, 0);
            let free = spawned(lane, 1, 1);
            assert!(locked.await.unwrap().is_err());
            free.await.unwrap().unwrap();
            assert!(lane.state().locked.len() == 1, "it is remembered");
            lane.backend.is_locked.store(false, SeqCst);
            call(lane, 9, 0).await.unwrap();
            assert!(lane.state().locked.is_empty(), "it is free again");
        });
    });
}

#[test]
fn without_a_connection_every_caller_is_told() {
    check(|lane| {
        lane.backend.fails_to_connect.store(true, SeqCst);
        block_on(async {
            for caller in [0, 1, 2, 3].map(|it| spawned(lane, it, it)) {
                assert!(caller.await.unwrap().is_err_and(|error| error.is_unavailable()));
            }
        });
        assert!(lane.backend.done.lock().unwrap().is_empty());
    });
}

/// A dispatcher is dropped like this if the driver panics, or if its runtime shuts down.
#[test]
fn a_runner_that_is_dropped_tells_those_who_wait_and_the_next_call_starts_anew() {
    check(|lane| {
        block_on(async {
            let (caller, outcome) = oneshot::channel();
            assert_eq!(lane.enqueue(QueuedCall { call: claim(0, 0), caller }), Some(Route::Batched));
            let caller = spawned(lane, 1, 1);
            begin(Dispatcher { lane: Arc::clone(lane), route: Route::Batched, is_finished: false }.run(), 2).await;
            // Whether it was executed or not, no caller waits forever.
            let _ = outcome.await;
            let _ = caller.await.unwrap();
            call(lane, 2, 2).await.unwrap();
        });
    });
}
