//! The claims of this process: whose leases are renewed, who is woken up at the end, and what a drain waits for.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hashbrown::HashTable;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout},
};

use super::{Ending, Engine, leases::RENEWALS_PER_LEASE, steps::Steps, waiters::Waiters};
use crate::{
    observe,
    store::{Claim, RecordId, Token},
    task::RuntimeId,
};

/// The executions of one layer and its clones.
#[derive(Default)]
pub(crate) struct Executions {
    held: Mutex<Held>,
    live: AtomicUsize,
    idle: Notify,
    pub(super) waiters: Waiters,
}

#[derive(Default)]
struct Held {
    /// Indexed by record. At most one execution per record is running, because a process never runs a key twice at the
    /// same time. Others may be ending.
    entries: HashTable<Entry>,
    /// The tasks that renew leases. Each keeps the receiver, and ends when the sender is dropped.
    renewers: Vec<(Schedule, oneshot::Sender<()>)>,
}

/// The leases that one task renews: those of one runtime with one term.
pub(super) type Schedule = (RuntimeId, Duration);

/// A lease that has to be renewed now.
pub(super) type Due = (Arc<Engine>, RecordId, Claim);

/// The outcome of [`Execution::register`].
#[derive(Debug)]
#[must_use]
pub(super) enum Registered {
    Added,
    /// The claim was added, and no task renews its lease yet. The new task has to keep this.
    NeedsRenewer(oneshot::Receiver<()>),
    /// Nothing was added, because this process is still running the key, under this claim.
    AlreadyRunning(Claim),
}

struct Entry {
    engine: Arc<Engine>,
    id: RecordId,
    claim: Claim,
    schedule: Schedule,
    /// When the latest successful renewal was sent. `None` once the store has said that the record is lost.
    lease_start: Option<Instant>,
    renew_at: Option<Instant>,
    /// Whether a renewal is under way.
    is_renewing: bool,
    stage: Stage,
    /// Whether another run has the record, so it is useless to wait for this one.
    is_lost: bool,
    /// Whether another run had the record in the meantime. That run may have taken effect, so the next attempt has to
    /// learn of it.
    is_shared: bool,
    /// What the run has done, if it uses steps.
    steps: Option<Arc<Steps>>,
    /// Has no permits, and is closed to wake up the retries that wait.
    waiters: Option<Arc<Semaphore>>,
}

/// The progress of an execution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The handler is running, or its response is being stored.
    Running,
    /// Nothing was executed under this claim, and the key is being freed.
    Freeing,
    /// The claim is being abandoned. Only a drain still takes it into account.
    Ending,
}

impl Executions {
    /// Adds an execution, which a drain waits for. It ends when the returned guard is dropped.
    pub(crate) fn enter(self: &Arc<Self>, token: Token) -> Execution {
        self.live.fetch_add(1, Ordering::SeqCst);
        Execution { token, executions: Arc::clone(self), held: None, permit: None, active: observe::Level::active() }
    }

    /// Waits until no execution is left, for at most `deadline`. Returns how many are left.
    pub(crate) async fn drain(&self, deadline: Duration) -> usize {
        let drained = async {
            loop {
                // Created before the check, so that no end is missed in between.
                let idle = self.idle.notified();
                if self.live() == 0 {
                    break;
                }
                idle.await;
            }
        };
        let _ = timeout(deadline, drained).await;
        self.live()
    }

    fn live(&self) -> usize {
        self.live.load(Ordering::SeqCst)
    }

    /// Returns whether this claim belongs to this process and has not been abandoned.
    pub(crate) fn holds(&self, id: &RecordId, token: Token) -> bool {
        self.with_entry(id, token, |entry| entry.stage != Stage::Ending).unwrap_or_default()
    }

    /// Returns whether this run belongs to this process and its handler is running or its response is being stored.
    pub(crate) fn runs(&self, id: &RecordId, token: Token) -> bool {
        self.with_entry(id, token, |entry| entry.stage == Stage::Running).unwrap_or_default()
    }

    /// Returns the claim of this process that keeps others from the record, although the lease of `token` has ended. It
    /// belongs to a run that continues, or to one that is being freed.
    pub(crate) fn local_owner(&self, id: &RecordId, token: Token) -> Option<Token> {
        let is_owner = |entry: &Entry| match entry.stage {
            Stage::Running => entry.id == *id,
            Stage::Freeing => entry.claim.token == token,
            Stage::Ending => false,
        };
        self.lock().entries.find(id.table_hash, is_owner).map(|entry| entry.claim.token)
    }

    /// Resolves when the execution with this token ends or loses its record. Returns `None` if that has already
    /// happened, or if the execution belongs to another process.
    pub(crate) fn watch(&self, id: &RecordId, token: Token) -> Option<impl Future<Output = ()> + use<>> {
        self.with_entry(id, token, |entry| {
            let is_awaited = entry.stage != Stage::Ending && !entry.is_lost;
            let waiters =
                is_awaited.then(|| Arc::clone(entry.waiters.get_or_insert_with(|| Arc::new(Semaphore::new(0)))))?;
            Some(async move { drop(waiters.acquire().await) })
        })?
    }

    /// Records how the claim with this token is about to end. If another run had the record in the meantime, or if a
    /// step may have taken effect, the claim is abandoned instead of released. So it is instead of completed while a
    /// commit is in doubt.
    pub(crate) fn end(&self, id: &RecordId, token: Token, ending: &mut Ending) {
        if matches!(ending, Ending::Complete(_)) && !self.has_commit_in_doubt(id, token) {
            return;
        }
        self.with_entry(id, token, |entry| {
            let may_have_effect = entry.steps.as_ref().is_some_and(|steps| steps.journal().may_have_effect());
            if matches!(ending, Ending::Release) && !entry.is_shared && !may_have_effect {
                // Another run of the key may begin as soon as the store allows it.
                entry.stage = Stage::Freeing;
            } else {
                *ending = Ending::Abandon;
                entry.stage = Stage::Ending;
                entry.renew_at = None;
            }
        });
    }

    /// Records that the claim with this token is about to replace that of another run. Returns `false` if it is being
    /// released, or if the other run may have committed what this one reports as failed.
    pub(crate) fn share(&self, id: &RecordId, token: Token) -> bool {
        let is_shared = self.with_entry(id, token, |entry| {
            if entry.steps.as_ref().is_some_and(|steps| steps.journal().has_declined_commit()) {
                return false;
            }
            entry.is_shared |= entry.stage != Stage::Freeing;
            entry.is_shared
        });
        is_shared.unwrap_or_default()
    }

    /// Records when a lease has to be renewed next, and whether another run has the record. In that case this wakes up
    /// everything that waits for this run.
    pub(crate) fn renew_at(&self, id: &RecordId, token: Token, next: Option<Instant>, is_lost: bool) {
        self.with_entry(id, token, |entry| {
            entry.is_renewing = false;
            entry.renew_at = next.filter(|_| entry.stage != Stage::Ending);
            entry.is_lost = is_lost;
            if is_lost && let Some(waiters) = entry.waiters.take() {
                waiters.close();
            }
        });
    }

    /// Records when a successful renewal was sent, or `None` if the record is lost.
    pub(super) fn set_lease_start(&self, id: &RecordId, token: Token, sent: Option<Instant>) {
        self.with_entry(id, token, |entry| entry.lease_start = sent.and(sent.max(entry.lease_start)));
    }

    /// Returns whether the lease of this claim is running, as far as this process knows.
    pub(super) fn has_lease(&self, id: &RecordId, token: Token) -> bool {
        let is_running = |entry: &mut Entry| entry.lease_start.is_some_and(|at| at.elapsed() < entry.claim.lease.term);
        self.with_entry(id, token, is_running).unwrap_or_default()
    }

    /// Returns whether a renewal of this claim is under way.
    pub(crate) fn is_renewing(&self, id: &RecordId, token: Token) -> bool {
        self.with_entry(id, token, |entry| entry.is_renewing).unwrap_or_default()
    }

    /// Returns whether another run had the record in the meantime.
    pub(super) fn is_shared(&self, id: &RecordId, token: Token) -> bool {
        self.with_entry(id, token, |entry| entry.is_shared).unwrap_or_default()
    }

    /// Returns this claim, and the steps of its run. The first call creates them. `None` if the run has ended.
    pub(super) fn steps(&self, id: &RecordId, token: Token) -> Option<(Claim, Arc<Steps>)> {
        let steps = |entry: &mut Entry| {
            (entry.stage == Stage::Running)
                .then(|| (entry.claim.clone(), Arc::clone(entry.steps.get_or_insert_default())))
        };
        self.with_entry(id, token, steps)?
    }

    /// Returns the steps of this claim, if its run uses any.
    pub(super) fn used_steps(&self, id: &RecordId, token: Token) -> Option<Arc<Steps>> {
        self.with_entry(id, token, |entry| entry.steps.clone())?
    }

    /// Returns whether a transaction with a receipt may have committed without this run knowing it.
    pub(super) fn has_commit_in_doubt(&self, id: &RecordId, token: Token) -> bool {
        self.used_steps(id, token).is_some_and(|steps| steps.journal().has_commit_in_doubt())
    }

    /// Returns the claims of a runtime whose leases have to be renewed now, and the time when the next one is due. A
    /// returned claim is not due again until [`renew_at`](Self::renew_at) is called.
    pub(crate) fn take_due(&self, schedule: Schedule, now: Instant) -> (Vec<Due>, Option<Instant>) {
        let mut due = Vec::new();
        let mut next: Option<Instant> = None;
        for entry in self.lock().entries.iter_mut().filter(|entry| entry.schedule == schedule) {
            match entry.renew_at {
                Some(at) if at <= now => {
                    (entry.renew_at, entry.is_renewing) = (None, true);
                    due.push((Arc::clone(&entry.engine), entry.id.clone(), entry.claim.clone()));
                }
                Some(at) => next = Some(next.map_or(at, |next| next.min(at))),
                None => {}
            }
        }
        (due, next)
    }

    /// Records that the task on this runtime ends, unless there are still leases to renew. Returns whether it may end.
    /// Another task is started for later claims.
    pub(crate) fn stop_renewing(&self, schedule: Schedule) -> bool {
        let mut held = self.lock();
        let is_idle = held.entries.iter().all(|entry| entry.schedule != schedule);
        held.renewers.retain(|(other, _)| *other != schedule || !is_idle);
        is_idle
    }

    /// Accesses the claim with this token, if it belongs to this process.
    fn with_entry<T>(&self, id: &RecordId, token: Token, access: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.lock().entries.find_mut(id.table_hash, |entry| entry.claim.token == token).map(access)
    }

    // A panic cannot leave it in an inconsistent state, because only methods of maps run under the lock.
    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the entries, because each refers to its engine, and so to this.
impl std::fmt::Debug for Executions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executions").field("live", &self.live).finish_non_exhaustive()
    }
}

impl Held {
    /// Returns the receiver that a task keeps while it renews the leases of this runtime, or `None` if there is such a
    /// task already.
    fn start_renewing(&mut self, schedule: Schedule) -> Option<oneshot::Receiver<()>> {
        self.renewers.retain(|(_, task)| !task.is_closed());
        if self.renewers.iter().any(|(other, _)| *other == schedule) {
            return None;
        }
        let (sender, task) = oneshot::channel();
        self.renewers.push((schedule, sender));
        Some(task)
    }
}

/// Represents one execution from just before its claim until the end of its last write.
#[derive(Debug)]
pub(crate) struct Execution {
    token: Token,
    executions: Arc<Executions>,
    /// The hash of the record, if the claim was added.
    held: Option<u64>,
    /// The turn of this run, if the number of runs is limited.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    active: observe::Level,
}

impl Execution {
    /// Adds a claim, and the time when its lease began. Without that time, the claim has failed but may exist in the
    /// store, and it is being freed.
    pub(super) fn register(
        &mut self,
        engine: &Arc<Engine>,
        id: RecordId,
        claim: Claim,
        lease_start: Option<Instant>,
    ) -> Registered {
        let (hash, schedule) = (id.table_hash, (RuntimeId::current(), claim.lease.term));
        let renew_at = lease_start.map(|start| start + claim.lease.term / RENEWALS_PER_LEASE);
        let stage = if renew_at.is_some() { Stage::Running } else { Stage::Freeing };
        let mut held = self.executions.lock();
        let runs = |other: &Entry| other.id == id && other.stage == Stage::Running;
        if let Some(live) = held.entries.find(hash, runs).filter(|_| stage == Stage::Running) {
            return Registered::AlreadyRunning(live.claim.clone());
        }
        let entry = Entry {
            id,
            claim,
            engine: Arc::clone(engine),
            schedule,
            lease_start,
            renew_at,
            is_renewing: false,
            stage,
            is_lost: false,
            is_shared: false,
            steps: None,
            waiters: None,
        };
        held.entries.insert_unique(hash, entry, |entry| entry.id.table_hash);
        self.held = Some(hash);
        renew_at.and_then(|_| held.start_renewing(schedule)).map_or(Registered::Added, Registered::NeedsRenewer)
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if let Some(hash) = self.held {
            let mut held = self.executions.lock();
            let ended = held.entries.find_entry(hash, |entry| entry.claim.token == self.token);
            let ended = ended.ok().map(|ended| ended.remove().0);
            drop(held);
            if let Some(waiters) = ended.and_then(|ended| ended.waiters) {
                waiters.close();
            }
        }
        // Done before a drain is woken up, so that metrics exported after the drain are correct.
        self.active.leave();
        if self.executions.live.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.executions.idle.notify_waiters();
        }
    }
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use super::*;
    use crate::{
        fingerprint::Fingerprint,
        key::{IdempotencyKey, Scope},
        store::Lease,
    };

    fn register(execution: &mut Execution, id: &RecordId, claim: &Claim) -> Registered {
        let engine = Arc::new(Engine::new(Arc::new(crate::MemoryStore::new()), None));
        execution.register(&engine, id.clone(), claim.clone(), Some(Instant::now()))
    }

    fn claim() -> (RecordId, Claim) {
        let lease = Lease { term: Duration::from_secs(1), unsettled: Duration::ZERO };
        let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
        (id, Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease))
    }

    #[tokio::test]
    async fn a_key_is_held_once_until_its_run_ends_or_is_being_freed() {
        let executions = Arc::new(Executions::default());
        let ((id, first), (_, second)) = (claim(), claim());
        let [mut running, mut next] = [&first, &second].map(|claim| executions.enter(claim.token));
        assert!(matches!(register(&mut running, &id, &first), Registered::NeedsRenewer(_)));
        let refused = register(&mut next, &id, &second);
        assert!(matches!(refused, Registered::AlreadyRunning(live) if live.token == first.token));
        executions.end(&id, first.token, &mut Ending::Release);
        assert!(matches!(register(&mut next, &id, &second), Registered::NeedsRenewer(_)));
        drop(running);
        assert!(executions.holds(&id, second.token), "the end of the first leaves it alone");
    }

    #[tokio::test]
    async fn nobody_waits_for_a_run_that_has_lost_its_record() {
        let executions = Arc::new(Executions::default());
        let (id, claim) = claim();
        let mut running = executions.enter(claim.token);
        assert!(matches!(register(&mut running, &id, &claim), Registered::NeedsRenewer(_)));

        let early = executions.watch(&id, claim.token).unwrap();
        executions.renew_at(&id, claim.token, None, true);
        early.await;
        assert!(executions.watch(&id, claim.token).is_none());
        assert_eq!(executions.live(), 1, "a drain waits for it");
    }
}
