//! This process's active runs: a table by record, and a count for draining.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use hashbrown::HashTable;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, broadcast, oneshot},
    time::{Instant, timeout},
};

use super::context::{RunContext, RunStage, Schedule};
use crate::{
    observe,
    store::{RecordId, Token},
};

/// The runs of one layer and its clones.
pub(crate) struct ActiveRuns {
    held: Mutex<Held>,
    live: AtomicUsize,
    idle: Notify,
    /// Whether the process is about to exit, so that a new run could not finish.
    is_closed: AtomicBool,
    /// Wakes the tasks that wait for a late claim.
    drains: broadcast::Sender<LastLook>,
}

/// A drain waits until each task has dropped this, for at most [`LAST_LOOK`].
pub(in crate::run) type LastLook = Arc<oneshot::Sender<()>>;

/// Most failed claims never arrive, so they must not hold up a shutdown if the store is down again.
const LAST_LOOK: Duration = Duration::from_secs(1);

impl Default for ActiveRuns {
    fn default() -> Self {
        Self {
            held: Mutex::default(),
            live: AtomicUsize::new(0),
            idle: Notify::new(),
            is_closed: AtomicBool::new(false),
            drains: broadcast::Sender::new(1),
        }
    }
}

#[derive(Default)]
struct Held {
    /// Indexed by record. At most one per record is running, because a process never runs a key twice at the same time.
    /// Others may be ending.
    runs: HashTable<Arc<RunContext>>,
    /// The tasks that renew leases. Each keeps the receiver, and ends when the sender is dropped.
    renewers: Vec<(Schedule, oneshot::Sender<()>)>,
}

/// Counts a run as active, from just before its claim until the end of its final write.
pub(in crate::run) struct RunGuard {
    active_runs: Arc<ActiveRuns>,
    /// The run, once it is in the table.
    run: Option<Arc<RunContext>>,
    /// This run's permit, if the number of runs is limited.
    pub(in crate::run) permit: Option<OwnedSemaphorePermit>,
    active: observe::Level,
}

/// The outcome of [`RunGuard::register`].
#[must_use]
pub(in crate::run) enum Registered {
    Added,
    /// The run was added, and no task renews its lease yet. The new task has to keep this.
    NeedsRenewer(oneshot::Receiver<()>),
    /// Nothing was added, because this run of the process still has the key.
    AlreadyRunning(Arc<RunContext>),
}

impl ActiveRuns {
    /// Counts one more run, which a drain waits for. That run ends when the returned guard is dropped.
    pub(in crate::run) fn enter(self: &Arc<Self>) -> RunGuard {
        self.live.fetch_add(1, Ordering::SeqCst);
        RunGuard { active_runs: Arc::clone(self), run: None, permit: None, active: observe::Level::active() }
    }

    /// Waits until no run is left, for at most `deadline`. Returns how many are left.
    pub(crate) async fn drain(&self, deadline: Duration) -> usize {
        let drained = async {
            self.until_idle().await;
            // The looks come last, because the store may execute a claim while the runs end.
            let (look, looked) = oneshot::channel();
            if !deadline.is_zero() && self.drains.send(Arc::new(look)).is_ok() {
                let _ = timeout(LAST_LOOK, looked).await;
                self.until_idle().await;
            }
        };
        let _ = timeout(deadline, drained).await;
        self.live()
    }

    async fn until_idle(&self) {
        loop {
            // Created before the check, so that no end is missed in between.
            let idle = self.idle.notified();
            if self.live() == 0 {
                return;
            }
            idle.await;
        }
    }

    /// Returns the number of runs that a drain would wait for.
    pub(crate) fn live(&self) -> usize {
        self.live.load(Ordering::SeqCst)
    }

    /// Rejects every further run, as if `max_runs` were reached. Active runs continue.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Admits new runs again after [`close`](Self::close).
    pub(crate) fn open(&self) {
        self.is_closed.store(false, Ordering::SeqCst);
    }

    pub(in crate::run) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns the run with this token, if it belongs to this process.
    pub(in crate::run) fn find(&self, id: &RecordId, token: Token) -> Option<Arc<RunContext>> {
        self.lock().runs.find(id.table_hash, |run| run.token() == token).cloned()
    }

    /// Returns the token of a local claim that still holds the record, although the lease of `token` has ended. That
    /// claim belongs to a run that is still running, or is being released.
    pub(in crate::run) fn local_owner(&self, id: &RecordId, token: Token) -> Option<Token> {
        let is_owner = |run: &Arc<RunContext>| {
            let state = run.state();
            match state.stage {
                RunStage::Running => run.id == *id,
                RunStage::Releasing => state.claim.token == token,
                RunStage::Ended => false,
            }
        };
        self.lock().runs.find(id.table_hash, is_owner).map(|run| run.token())
    }

    /// Returns the runs of a runtime whose leases have to be renewed now, and the time when the next one is due. A
    /// returned run is not due again until its renewal says so.
    pub(in crate::run) fn take_due(&self, schedule: Schedule, now: Instant) -> (Vec<Arc<RunContext>>, Option<Instant>) {
        let mut due = Vec::new();
        let mut next = None::<Instant>;
        for run in self.lock().runs.iter().filter(|run| run.schedule == schedule) {
            let mut state = run.state();
            if state.renew_at.take_if(|at| *at <= now).is_some() {
                due.push(Arc::clone(run));
            }
            next = next.into_iter().chain(state.renew_at).min();
        }
        (due, next)
    }

    /// Records that the task on this runtime ends, unless there are still leases to renew. Returns whether it may end.
    /// Another task is started for later claims.
    pub(in crate::run) fn stop_renewing(&self, schedule: Schedule) -> bool {
        let mut held = self.lock();
        let is_idle = held.runs.iter().all(|run| run.schedule != schedule);
        held.renewers.retain(|(other, _)| *other != schedule || !is_idle);
        is_idle
    }

    // Take this lock before a run's state lock. A panic cannot leave the table in an inconsistent state.
    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the runs, because each refers to its engine, and so to this.
impl std::fmt::Debug for ActiveRuns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActiveRuns").field("live", &self.live).finish_non_exhaustive()
    }
}

impl RunGuard {
    /// Returns a guard for a task that outlasts this one, so a drain waits for that task too.
    pub(in crate::run) fn another(&self) -> Self {
        self.active_runs.enter()
    }

    /// Ends this run, but only after it has subscribed to the drains, so a drain that has waited for it reaches it.
    pub(in crate::run) fn leave_until_drain(self) -> broadcast::Receiver<LastLook> {
        self.active_runs.drains.subscribe()
    }

    /// Gives up the permit while the caller waits for another run. A drain still waits for the caller, because it may
    /// yet run.
    pub(in crate::run) fn pause(&mut self) {
        self.permit = None;
        self.active.leave();
    }

    pub(in crate::run) fn resume(&mut self) {
        self.active = observe::Level::active();
    }

    /// Adds a run to the table.
    pub(in crate::run) fn register(&mut self, run: &Arc<RunContext>) -> Registered {
        let hash = run.id.table_hash;
        let is_running = run.is_running();
        let mut held = self.active_runs.lock();
        if is_running && let Some(live) = held.runs.find(hash, |other| other.id == run.id && other.is_running()) {
            return Registered::AlreadyRunning(Arc::clone(live));
        }
        held.runs.insert_unique(hash, Arc::clone(run), |run| run.id.table_hash);
        self.run = Some(Arc::clone(run));
        held.renewers.retain(|(_, task)| !task.is_closed());
        if !is_running || held.renewers.iter().any(|(schedule, _)| *schedule == run.schedule) {
            return Registered::Added;
        }
        let (sender, task) = oneshot::channel();
        held.renewers.push((run.schedule, sender));
        Registered::NeedsRenewer(task)
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        if let Some(run) = self.run.take() {
            if let Ok(entry) =
                self.active_runs.lock().runs.find_entry(run.id.table_hash, |held| Arc::ptr_eq(held, &run))
            {
                entry.remove();
            }
            let mut state = run.state();
            state.stop();
            state.wake_waiters();
        }
        // Done before a drain is woken up, so that metrics exported after the drain are correct.
        self.active.leave();
        if self.active_runs.live.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.active_runs.idle.notify_waiters();
        }
    }
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use super::*;
    use crate::{
        fingerprint::Fingerprint,
        key::{IdempotencyKey, Scope},
        run::{
            lifecycle::conclusion::{StoreFacts, conclude},
            rules::{attempt_number::AttemptNumber, final_write::WorkReport},
            state::context::LeaseState,
        },
        store::Claim,
    };

    fn run() -> Arc<RunContext> {
        let engine = Arc::clone(&crate::options::engine(Arc::new(crate::MemoryStore::new()), None).engine);
        let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
        let claim = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), engine.lease);
        Arc::new(RunContext::new(&engine, id, claim, AttemptNumber::from_store(1), Some(Instant::now())))
    }

    #[tokio::test]
    async fn a_key_is_held_once_until_its_run_ends_or_is_being_freed() {
        let active_runs = Arc::new(ActiveRuns::default());
        let first = run();
        let second = run();
        let mut running = active_runs.enter();
        let mut next = active_runs.enter();
        assert!(matches!(running.register(&first), Registered::NeedsRenewer(_)));
        assert!(matches!(next.register(&second), Registered::AlreadyRunning(live) if live.token() == first.token()));
        conclude(&first, WorkReport::nothing_done(), StoreFacts::default());
        assert!(matches!(next.register(&second), Registered::NeedsRenewer(_)));
        drop(running);
        assert!(active_runs.find(&second.id, second.token()).is_some(), "the end of the first leaves it alone");
    }

    #[tokio::test]
    async fn nobody_waits_for_a_run_that_has_lost_its_record() {
        let active_runs = Arc::new(ActiveRuns::default());
        let run = run();
        let mut running = active_runs.enter();
        assert!(matches!(running.register(&run), Registered::NeedsRenewer(_)));

        let early = run.watch().unwrap();
        run.state().set_lease_state(LeaseState::TakenOver);
        early.await;
        assert!(run.watch().is_none());
        assert_eq!(active_runs.live(), 1, "a drain waits for it");
    }
}
