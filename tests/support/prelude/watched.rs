//! A store wrapper that counts calls, and can block, repeat, delay or reject them.

use std::{
    collections::VecDeque,
    future::pending,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use tokio::sync::watch;
use tower_idempotency::store::{Record, RecordId, StoreError};

use super::*;

/// A memory store that a test watches.
#[derive(Debug, Default)]
pub struct Watched {
    pub inner: Arc<MemoryStore>,
    watches: [Watch; 6],
    renewed: Mutex<Vec<RecordId>>,
    /// No record can be read.
    pub is_damaged: AtomicBool,
    /// The next claim hangs, and is carried out after seventeen seconds.
    pub claims_late: AtomicBool,
    /// Each claim is sent twice, and the second answer counts.
    pub claims_twice: AtomicBool,
    /// Renewals hang of keys that begin with `part-`.
    pub hangs_in_part: AtomicBool,
    /// Longer responses are rejected.
    longest: Option<usize>,
}

#[derive(Debug, Default)]
struct Watch {
    calls: AtomicUsize,
    done: AtomicUsize,
    all: watch::Sender<Gate>,
    next: Mutex<VecDeque<watch::Receiver<Gate>>>,
}

/// Where calls wait until the gate is open again, or panic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gate {
    #[default]
    Open,
    BeforeEffect,
    AfterEffect,
    PanicBefore,
    PanicAfter,
}

impl Watched {
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Rejects responses of more bytes.
    pub fn up_to(longest: usize) -> Self {
        Self { longest: Some(longest), ..Self::default() }
    }

    /// Holds up all calls of a kind, or lets them go.
    pub fn set(&self, call: Operation, gate: Gate) {
        self.watches[call as usize].all.send_replace(gate);
    }

    /// Holds up the next call of a kind alone, until the result opens its gate or is dropped.
    pub fn hold_next(&self, call: Operation, gate: Gate) -> watch::Sender<Gate> {
        let (sender, receiver) = watch::channel(gate);
        self.watches[call as usize].next.lock().unwrap().push_back(receiver);
        sender
    }

    /// Makes so many calls panic.
    pub fn panic_next(&self, call: Operation, gate: Gate, calls: usize) {
        (0..calls).for_each(|_| drop(self.hold_next(call, gate)));
    }

    /// Tells whether everything that was planned for single calls has happened.
    pub fn is_through(&self) -> bool {
        self.watches.iter().all(|watch| watch.next.lock().unwrap().is_empty())
    }

    /// How many calls of a kind have begun.
    pub fn calls(&self, call: Operation) -> usize {
        self.watches[call as usize].calls.load(Ordering::SeqCst)
    }

    /// Tells whether no call of a kind is under way.
    pub fn idle(&self, call: Operation) -> bool {
        self.done(call) == self.calls(call)
    }

    fn done(&self, call: Operation) -> usize {
        self.watches[call as usize].done.load(Ordering::SeqCst)
    }

    /// Waits until so many calls of a kind have begun.
    pub async fn reach(&self, call: Operation, calls: usize) {
        eventually(|| self.calls(call) >= calls).await;
    }

    /// Waits until so many calls of a kind have had their effect.
    pub async fn reach_end(&self, call: Operation, calls: usize) {
        eventually(|| self.done(call) >= calls).await;
    }

    /// How many renewals of a record have had their effect.
    pub fn renewals(&self, id: &RecordId) -> usize {
        self.renewed.lock().unwrap().iter().filter(|renewed| *renewed == id).count()
    }

    async fn pass<T>(
        &self,
        call: Operation,
        effect: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let watch = &self.watches[call as usize];
        let next = watch.next.lock().unwrap().pop_front();
        let mut gate = next.unwrap_or_else(|| watch.all.subscribe());
        watch.calls.fetch_add(1, Ordering::SeqCst);
        // A gate whose sender is gone is open.
        let _ = gate.wait_for(|gate| *gate != Gate::BeforeEffect).await;
        assert_ne!(*gate.borrow(), Gate::PanicBefore, "the store panics, as the test asks for");
        let is_damaged = self.is_damaged.load(Ordering::SeqCst);
        let outcome = if is_damaged { Err(StoreError::damaged("a bit flipped")) } else { effect.await };
        let _ = gate.wait_for(|gate| *gate != Gate::AfterEffect).await;
        assert_ne!(*gate.borrow(), Gate::PanicAfter, "the store panics, as the test asks for");
        watch.done.fetch_add(1, Ordering::SeqCst);
        outcome
    }
}

#[async_trait]
impl Store for Watched {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let claimed = async {
            if self.claims_late.swap(false, Ordering::SeqCst) {
                let (inner, id, claim) = (Arc::clone(&self.inner), id.clone(), claim.clone());
                tokio::spawn(async move {
                    sleep(Duration::from_secs(17)).await;
                    let _ = inner.claim(&id, &claim).await;
                });
                pending::<()>().await;
            }
            if self.claims_twice.load(Ordering::SeqCst) {
                let _ = self.inner.claim(id, claim).await?;
            }
            self.inner.claim(id, claim).await
        };
        self.pass(Operation::Claim, claimed).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let renewed = async {
            if self.hangs_in_part.load(Ordering::SeqCst) && id.key().as_str().starts_with("part-") {
                pending::<()>().await;
            }
            let renewed = self.inner.renew(id, token, lease, steps).await;
            self.renewed.lock().unwrap().push(id.clone());
            renewed
        };
        self.pass(Operation::Renew, renewed).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        if self.longest.is_some_and(|longest| response.as_encoded().len() > longest) {
            return Err(StoreError::rejected("too long"));
        }
        self.pass(Operation::Complete, self.inner.complete(id, token, response, retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.pass(Operation::Release, self.inner.release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.pass(Operation::Lookup, self.inner.lookup(id)).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.pass(Operation::Purge, self.inner.purge(limit)).await
    }
}
