//! Tests the size of batches, and that no call is lost.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use uuid::Uuid;

use super::*;
use crate::store::batch::{SendMode, Write, Written, send};
use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, Scope},
    response::StoredResponse,
    store::{Claim, Claimed, Lease, Record, State, Token},
};

/// A store to which nothing is sent.
struct Silent(Batching);

impl Backend for Silent {
    type Session = ();

    fn batching(&self) -> Batching {
        self.0
    }

    /// The size of a call is its token.
    fn bytes(call: &Call) -> usize {
        call.write.token().as_uuid().as_u128() as usize
    }

    async fn connect(&self) -> Result<(), StoreError> {
        Ok(())
    }

    async fn send(&self, (): &mut (), _: &[Call], _: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        unreachable!("no runner is started")
    }
}

/// Adds a call with its own record to the queue. It stays there while its result is awaited.
fn enqueue(lane: &Lane<impl Backend>, number: usize, bytes: usize) -> oneshot::Receiver<WriteResult> {
    let (caller, outcome) = oneshot::channel();
    let token = Token::from_uuid(Uuid::from_u128(bytes as u128));
    lane.enqueue(QueuedCall { call: Call::new(&numbered(number), Write::Release(token)), caller });
    outcome
}

fn numbered(number: usize) -> RecordId {
    RecordId::new(Scope::new("tenant"), IdempotencyKey::new(&number.to_string()).unwrap())
}

fn lane(batching: Batching) -> Lane<Silent> {
    Lane::new(&Arc::new(Silent(batching)))
}

/// Returns the number of calls in each batch for waiting calls of these sizes.
fn batches(calls: &[usize]) -> Vec<usize> {
    let lane = lane(Batching::Mixed);
    let _waiting: Vec<_> = calls.iter().enumerate().map(|(number, bytes)| enqueue(&lane, number, *bytes)).collect();
    std::iter::repeat_with(|| lane.take_batch(Route::Batched).len()).take_while(|calls| *calls > 0).collect()
}

#[test]
fn a_batch_holds_256_calls_and_a_mebibyte_or_one_call() {
    const MEBIBYTE: usize = 1 << 20;
    assert_eq!(batches(&[1; 600]), [256, 256, 88]);
    assert_eq!(batches(&[MEBIBYTE / 2, MEBIBYTE / 2, 1]), [2, 1]);
    assert_eq!(batches(&[MEBIBYTE / 2, MEBIBYTE / 2 + 1, 1]), [1, 2]);
    assert_eq!(batches(&[5 * MEBIBYTE, 1, 5 * MEBIBYTE]), [1, 1, 1]);
}

#[test]
fn a_long_call_holds_up_no_others_where_it_can_go_aside() {
    let lane = lane(Batching::ByKind);
    let calls = (0..).zip([2 * MAX_BATCH_BYTES, 1, 2 * MAX_BATCH_BYTES, MAX_BATCH_BYTES - 1]);
    let _waiting: Vec<_> = calls.map(|(number, bytes)| enqueue(&lane, number, bytes)).collect();
    assert_eq!([Route::Batched, Route::Single, Route::Single].map(|route| lane.take_batch(route).len()), [2, 1, 1]);
}

#[test]
fn calls_that_nobody_waits_for_do_not_fill_the_queue() {
    let lane = lane(Batching::Mixed);
    let mut waiting: Vec<_> = (0..MAX_QUEUED).map(|number| enqueue(&lane, number, 1)).collect();
    let _first = waiting.swap_remove(0);
    drop(waiting);
    let _last = enqueue(&lane, MAX_QUEUED, 1);
    assert_eq!(lane.state().batched.waiting.len(), 2);
    assert_eq!(lane.take_batch(Route::Batched).len(), 2);
}

#[test]
fn calls_beyond_the_limit_wait_outside_of_the_queue() {
    let lane = Arc::new(lane(Batching::Mixed));
    // As during a slow batch.
    lane.state().batched.has_dispatcher = true;
    let call = |number| lane.call(Call::new(&numbered(number), Write::Release(Token::random()))).boxed();
    let mut calls: Vec<_> = (0..=MAX_QUEUED).map(call).collect();
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    assert_eq!(lane.state().batched.waiting.len(), MAX_QUEUED);
}

#[test]
fn the_names_of_locked_records_do_not_pile_up() {
    let lane = lane(Batching::ByKind);
    for number in 0..=MAX_QUEUED {
        lane.mark_locked(&numbered(number));
    }
    assert_eq!(lane.state().locked, HashSet::from([numbered(MAX_QUEUED)]));
}

/// A store that is down and counts connection attempts.
struct Down(AtomicUsize);

impl Backend for Down {
    type Session = ();

    fn batching(&self) -> Batching {
        Batching::Mixed
    }

    async fn connect(&self) -> Result<(), StoreError> {
        self.0.fetch_add(1, Relaxed);
        Err(StoreError::unavailable("down"))
    }

    async fn send(&self, (): &mut (), _: &[Call], _: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        unreachable!("there is no connection")
    }
}

#[tokio::test]
async fn a_call_never_gets_the_error_of_a_connection_that_was_opened_before_it() {
    let store = Arc::new(Down(AtomicUsize::new(0)));
    let lane = Arc::new(Lane::new(&store));
    let id = RecordId::new(Scope::new("tenant"), IdempotencyKey::new("abc").unwrap());
    for call in 1..=3 {
        lane.call(Call::new(&id, Write::Release(Token::random()))).await.unwrap_err();
        while lane.state().batched.has_dispatcher {
            tokio::task::yield_now().await;
        }
        assert_eq!(store.0.load(Relaxed), call);
    }
}

/// A store whose first connection hangs until there is a permit.
struct Hanging {
    connections: AtomicUsize,
    permit: Semaphore,
    sent: Mutex<Vec<String>>,
}

impl Backend for Hanging {
    type Session = ();

    fn batching(&self) -> Batching {
        Batching::ByKind
    }

    async fn connect(&self) -> Result<(), StoreError> {
        if self.connections.fetch_add(1, Relaxed) == 0 {
            self.permit.acquire().await.map_err(StoreError::unavailable)?.forget();
        }
        Ok(())
    }

    async fn send(&self, (): &mut (), calls: &[Call], _: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        self.sent.lock().unwrap().extend(calls.iter().map(|call| call.id.key().as_str().to_owned()));
        Ok(calls.iter().map(|_| Ok(Written::fenced(true))).collect())
    }
}

#[tokio::test]
async fn a_call_that_travels_alone_holds_up_no_others_and_is_left_out_if_its_caller_is_gone() {
    let connections = AtomicUsize::new(0);
    let permit = Semaphore::new(0);
    let sent = Mutex::default();
    let lane = Arc::new(Lane::new(&Arc::new(Hanging { connections, permit, sent })));
    let call = |key: &str| {
        let id = RecordId::new(Scope::new("tenant"), IdempotencyKey::new(key).unwrap());
        lane.call(Call::new(&id, Write::Release(Token::random())))
    };
    let mut hanging = Box::pin(call("first"));
    assert!(tokio::time::timeout(Duration::ZERO, &mut hanging).await.is_err());
    call("second").await.unwrap();
    assert!(lane.state().has_inline_call);
    drop(hanging);
    call("third").await.unwrap();
    assert!(lane.state().has_inline_call, "its connection is not given up");
    lane.backend.permit.add_permits(1);
    while lane.state().has_inline_call {
        tokio::task::yield_now().await;
    }
    assert_eq!(*lane.backend.sent.lock().unwrap(), ["second", "third"]);
}

#[test]
fn a_call_adds_its_identity_and_its_response_to_a_batch() {
    let id = RecordId::new(Scope::new("shop"), IdempotencyKey::new("abc").unwrap());
    let response = StoredResponse::of(&http::Response::new(vec![0; 1000].into()));
    let length = response.as_encoded().len();
    let complete = Write::Complete { token: Token::random(), response, retention: Duration::ZERO };
    assert_eq!(Call::new(&id, complete).bytes(), length + 7);
    assert_eq!(Call::new(&id, Write::Release(Token::random())).bytes(), 7);
}

/// Adds a claim of the record with this number to the queue.
fn enqueue_claim(lane: &Lane<Unsent>, number: usize, claim: Claim) -> oneshot::Receiver<WriteResult> {
    let (caller, outcome) = oneshot::channel();
    lane.enqueue(QueuedCall { call: Call::new(&numbered(number), Write::Claim(claim)), caller });
    outcome
}

/// A store to which nothing is sent, and whose calls have their usual sizes.
struct Unsent;

impl Backend for Unsent {
    type Session = ();

    fn batching(&self) -> Batching {
        Batching::Mixed
    }

    async fn connect(&self) -> Result<(), StoreError> {
        Ok(())
    }

    async fn send(&self, (): &mut (), _: &[Call], _: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        unreachable!("no dispatcher is started")
    }
}

#[test]
fn a_found_record_goes_only_to_earlier_claims_that_would_have_found_the_same() {
    let lane = Lane::new(&Arc::new(Unsent));
    let fingerprint = Fingerprint::from_bytes([0; 32]);
    let claim = |token| Claim::new(token, fingerprint, Lease { term: Duration::MAX, unsettled: Duration::MAX });
    let owner = Token::random();
    let record = Record::new(owner, fingerprint, 1, State::Abandoned { since: Duration::ZERO });

    let _sent = [0, 1, 2].map(|number| enqueue_claim(&lane, number, claim(Token::random())));
    let takeover = enqueue_claim(&lane, 0, claim(Token::random()).replacing(owner));
    let repeated = enqueue_claim(&lane, 0, claim(owner));
    let release = enqueue(&lane, 0, 1);
    let duplicate = enqueue_claim(&lane, 0, claim(Token::random()));
    let late_takeover = enqueue_claim(&lane, 0, claim(Token::random()).replacing(Token::random()));
    let behind_winner = enqueue_claim(&lane, 1, claim(Token::random()));
    let behind_failure = enqueue_claim(&lane, 2, claim(Token::random()));
    let (calls, _callers): (Vec<_>, Vec<_>) =
        lane.take_batch(Route::Batched).into_iter().map(|queued| (queued.call, queued.caller)).unzip();
    let during_batch = enqueue_claim(&lane, 0, claim(Token::random()));

    let outcomes = [
        Ok(Written::Claimed(Claimed::Existing(record.clone()))),
        Ok(Written::Claimed(Claimed::Acquired { attempt: 1 })),
        Err(StoreError::rejected("a trigger")),
    ];
    lane.answer_duplicates(Route::Batched, &calls, &outcomes);
    for mut answered in [duplicate, late_takeover] {
        assert!(matches!(answered.try_recv(), Ok(Ok(Written::Claimed(Claimed::Existing(found)))) if found == record));
    }
    for mut waiting in [takeover, repeated, release, behind_winner, behind_failure, during_batch] {
        assert_eq!(waiting.try_recv().unwrap_err(), oneshot::error::TryRecvError::Empty);
    }
}

/// A store in which a statement fails if it has a call for a locked record.
struct Locking {
    locked: HashSet<RecordId>,
    /// How many statements find the locks before they are gone.
    locked_for: usize,
    /// The number of calls in each statement so far.
    sent: Mutex<Vec<usize>>,
}

impl Backend for Locking {
    type Session = ();

    fn batching(&self) -> Batching {
        Batching::ByKind
    }

    async fn connect(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// The attempt in each result is the number of its call.
    async fn send(&self, (): &mut (), calls: &[Call], _: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        let mut sent = self.sent.lock().unwrap();
        sent.push(calls.len());
        if sent.len() <= self.locked_for && calls.iter().any(|call| self.locked.contains(&call.id)) {
            let error = StoreError::unavailable("the row is locked").with_retry(Retry::RowLocked);
            // PostgreSQL reports the lock of a single claim as that claim's result.
            return if calls.len() == 1 { Ok(vec![Err(error)]) } else { Err(error) };
        }
        let attempts = calls.iter().map(|call| call.id.key().as_str().parse().unwrap());
        Ok(attempts.map(|attempt| Ok(Written::Claimed(Claimed::Acquired { attempt }))).collect())
    }
}

/// What became of a full batch.
struct SentBatch {
    statements: usize,
    /// The numbers of the calls that were reported as locked.
    locked: Vec<usize>,
}

/// Sends a full batch, in which the calls with these numbers meet a lock that lasts for some statements.
async fn send_beside_locks(locked: &[usize], locked_for: usize) -> SentBatch {
    let locked = locked.iter().copied().map(numbered).collect();
    let store = Locking { locked, locked_for, sent: Mutex::default() };
    let call = |number| Call::new(&numbered(number), Write::Release(Token::random()));
    let calls: Vec<_> = (0..MAX_BATCH_CALLS).map(call).collect();
    let outcomes = send(&store, &mut (), &calls).await;
    assert_eq!(outcomes.len(), calls.len());
    let mut locked = Vec::new();
    for (number, outcome) in outcomes.into_iter().enumerate() {
        match outcome {
            Ok(Written::Claimed(Claimed::Acquired { attempt })) => assert_eq!(attempt as usize, number),
            Err(error) if error.retry() == Retry::RowLocked => locked.push(number),
            other => panic!("{other:?}"),
        }
    }
    let statements = store.sent.lock().unwrap().len();
    SentBatch { statements, locked }
}

#[tokio::test]
async fn a_lock_that_has_gone_costs_a_full_batch_ten_statements() {
    let all: Vec<_> = (0..MAX_BATCH_CALLS).collect();
    let sent = send_beside_locks(&all, 1).await;
    assert!(sent.statements <= 10, "{} statements", sent.statements);
    assert_eq!(sent.locked, [0_usize; 0]);
}

#[tokio::test]
async fn one_locked_row_costs_a_full_batch_at_most_24_statements() {
    for number in 0..MAX_BATCH_CALLS {
        let sent = send_beside_locks(&[number], usize::MAX).await;
        assert!(sent.statements <= 24, "{} statements if call {number} is locked", sent.statements);
        assert_eq!(sent.locked, [number]);
    }
}

#[tokio::test]
async fn many_locked_rows_fail_only_their_own_calls_in_a_bounded_number_of_statements() {
    for step in 1..=16 {
        let locked: Vec<_> = (step - 1..MAX_BATCH_CALLS).step_by(step).collect();
        let sent = send_beside_locks(&locked, usize::MAX).await;
        let most = if step == 1 { MAX_BATCH_CALLS } else { MAX_BATCH_CALLS * 3 / 2 };
        assert!(sent.statements <= 1 + most, "{} statements if one call in {step} is locked", sent.statements);
        assert_eq!(sent.locked, locked);
    }
}
