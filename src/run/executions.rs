//! The claims of this process: whose leases are renewed, who is woken up at the end, and what a drain waits for.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hashbrown::HashTable;
use tokio::{
    runtime::{self, Handle},
    sync::{Notify, OwnedSemaphorePermit, futures::OwnedNotified},
    time::{Instant, timeout},
};

use super::{Ending, steps::Steps};
use crate::{
    observe,
    store::{Claim, RecordId, Token},
};

/// The executions of one layer and its clones.
#[derive(Debug, Default)]
pub(crate) struct Executions {
    held: Mutex<Held>,
    hasher: RandomState,
    live: AtomicUsize,
    idle: Notify,
}

#[derive(Debug, Default)]
struct Held {
    /// Indexed by record. At most one execution per record is running, because a process never runs a key twice at the
    /// same time. Others may be ending.
    entries: HashTable<Entry>,
    /// The runtimes with a task that renews leases. The task keeps the strong reference.
    renewed_on: Vec<(runtime::Id, Weak<()>)>,
}

#[derive(Debug)]
struct Entry {
    id: RecordId,
    claim: Claim,
    runtime: runtime::Id,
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
    waiters: Option<Arc<Notify>>,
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
        let hash = self.hasher.hash_one(id);
        self.lock().entries.find(hash, is_owner).map(|entry| entry.claim.token)
    }

    /// Resolves when the execution with this token ends or loses its record. Returns `None` if that has already
    /// happened, or if the execution belongs to another process.
    pub(crate) fn watch(&self, id: &RecordId, token: Token) -> Option<OwnedNotified> {
        self.with_entry(id, token, |entry| {
            let is_awaited = entry.stage != Stage::Ending && !entry.is_lost;
            is_awaited.then(|| Arc::clone(entry.waiters.get_or_insert_default()).notified_owned())
        })?
    }

    /// Records how the claim with this token is about to end. If another run had the record in the meantime, or if a
    /// step was finished, the claim is abandoned instead of released.
    pub(crate) fn end(&self, id: &RecordId, token: Token, ending: &mut Ending) {
        if let Ending::Complete(_) = ending {
            return;
        }
        self.with_entry(id, token, |entry| {
            let done = entry.steps.as_ref().and_then(|steps| steps.stored());
            if matches!(ending, Ending::Release) && !entry.is_shared && done.is_none() {
                // Another run of the key may begin as soon as the store allows it.
                entry.stage = Stage::Freeing;
            } else {
                *ending = Ending::Abandon(done);
                entry.stage = Stage::Ending;
                entry.renew_at = None;
            }
        });
    }

    /// Records that the claim with this token is about to replace that of another run. Returns `false` if it is being
    /// released.
    pub(crate) fn share(&self, id: &RecordId, token: Token) -> bool {
        let is_shared = self.with_entry(id, token, |entry| {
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
                waiters.notify_waiters();
            }
        });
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

    /// Returns the claims of a runtime whose leases have to be renewed now, and the time when the next one is due. A
    /// returned claim is not due again until [`renew_at`](Self::renew_at) is called.
    pub(crate) fn take_due(&self, runtime: runtime::Id, now: Instant) -> (Vec<(RecordId, Claim)>, Option<Instant>) {
        let mut due = Vec::new();
        let mut next: Option<Instant> = None;
        for entry in self.lock().entries.iter_mut().filter(|entry| entry.runtime == runtime) {
            match entry.renew_at {
                Some(at) if at <= now => {
                    (entry.renew_at, entry.is_renewing) = (None, true);
                    due.push((entry.id.clone(), entry.claim.clone()));
                }
                Some(at) => next = Some(next.map_or(at, |next| next.min(at))),
                None => {}
            }
        }
        (due, next)
    }

    /// Records that the task on this runtime ends, unless there are still leases to renew. Returns whether it may end.
    /// Another task is started for later claims.
    pub(crate) fn stop_renewing(&self, runtime: runtime::Id) -> bool {
        let mut held = self.lock();
        let is_idle = held.entries.iter().all(|entry| entry.runtime != runtime);
        held.renewed_on.retain(|(other, _)| *other != runtime || !is_idle);
        is_idle
    }

    /// Accesses the claim with this token, if it belongs to this process.
    fn with_entry<T>(&self, id: &RecordId, token: Token, access: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let hash = self.hasher.hash_one(id);
        self.lock().entries.find_mut(hash, |entry| entry.claim.token == token).map(access)
    }

    // A panic cannot leave it in an inconsistent state, because only methods of maps run under the lock.
    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Held {
    /// Returns the reference that a task keeps while it renews the leases of this runtime, or `None` if there is such a
    /// task already.
    fn start_renewing(&mut self, runtime: runtime::Id) -> Option<Arc<()>> {
        self.renewed_on.retain(|(_, task)| task.strong_count() > 0);
        if self.renewed_on.iter().any(|(other, _)| *other == runtime) {
            return None;
        }
        let task = Arc::new(());
        self.renewed_on.push((runtime, Arc::downgrade(&task)));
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
    /// Adds a claim, and the time when its lease has to be renewed. Without that time, the claim has failed but may
    /// exist in the store, and it is being freed. If no task renews leases on this runtime yet, returns the reference
    /// that the new task has to keep.
    ///
    /// # Errors
    ///
    /// If this process is still running the key, returns the claim of that run and adds nothing.
    pub(crate) fn hold(
        &mut self,
        id: RecordId,
        claim: Claim,
        renew_at: Option<Instant>,
    ) -> Result<Option<Arc<()>>, Claim> {
        let (hash, runtime) = (self.executions.hasher.hash_one(&id), Handle::current().id());
        let stage = if renew_at.is_some() { Stage::Running } else { Stage::Freeing };
        let mut held = self.executions.lock();
        let runs = |other: &Entry| other.id == id && other.stage == Stage::Running;
        if let Some(live) = held.entries.find(hash, runs).filter(|_| stage == Stage::Running) {
            return Err(live.claim.clone());
        }
        let entry = Entry {
            id,
            claim,
            runtime,
            renew_at,
            is_renewing: false,
            stage,
            is_lost: false,
            is_shared: false,
            steps: None,
            waiters: None,
        };
        held.entries.insert_unique(hash, entry, |entry| self.executions.hasher.hash_one(&entry.id));
        self.held = Some(hash);
        Ok(renew_at.and_then(|_| held.start_renewing(runtime)))
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if let Some(hash) = self.held {
            let mut held = self.executions.lock();
            let ended = held.entries.find_entry(hash, |entry| entry.claim.token == self.token);
            let waiters = ended.ok().and_then(|ended| ended.remove().0.waiters);
            drop(held);
            if let Some(waiters) = waiters {
                waiters.notify_waiters();
            }
        }
        // Done before a drain is woken up, so that metrics exported after the drain are correct.
        self.active.leave();
        if self.executions.live.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.executions.idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fingerprint::Fingerprint,
        key::{IdempotencyKey, Scope},
        store::Lease,
    };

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
        running.hold(id.clone(), first.clone(), Some(Instant::now())).unwrap();
        let refused = next.hold(id.clone(), second.clone(), Some(Instant::now()));
        assert_eq!(refused.unwrap_err().token, first.token);
        executions.end(&id, first.token, &mut Ending::Release);
        next.hold(id.clone(), second.clone(), Some(Instant::now())).unwrap();
        drop(running);
        assert!(executions.holds(&id, second.token), "the end of the first leaves it alone");
    }

    #[tokio::test]
    async fn nobody_waits_for_a_run_that_has_lost_its_record() {
        let executions = Arc::new(Executions::default());
        let (id, claim) = claim();
        let mut running = executions.enter(claim.token);
        running.hold(id.clone(), claim.clone(), Some(Instant::now())).unwrap();

        let early = executions.watch(&id, claim.token).unwrap();
        executions.renew_at(&id, claim.token, None, true);
        early.await;
        assert!(executions.watch(&id, claim.token).is_none());
        assert_eq!(executions.live(), 1, "a drain waits for it");
    }
}
