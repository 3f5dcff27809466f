//! The runs that are active in this process, for one layer and its clones.
//!
//! [`ActiveRuns`] has two jobs. It counts the runs, so that a shutdown can *drain* them, which means to wait until they
//! have ended. And it keeps a table of the runs by record, through which the
//! [leases](../../../ARCHITECTURE.md#glossary) are renewed, and through which a claim finds an owner in this process. A
//! run is counted from just before its claim, enters the table after that claim, and leaves both when its
//! [`RunGuard`] is dropped.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use hashbrown::HashTable;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, broadcast, oneshot},
    time::{Instant, timeout},
};

use super::{
    context::{RunContext, Schedule},
    ownership::RunStage,
};
use crate::{
    observe,
    store::{RecordId, Token},
};

/// How long a drain waits for the last looks for failed claims. Most of those claims never arrive, so they must not
/// hold up a shutdown if the store is down again.
const LAST_LOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// The runs of one layer and its clones.
pub(crate) struct ActiveRuns {
    table: Mutex<RunTable>,
    /// The number of [`RunGuard`]s.
    live: AtomicUsize,
    /// Wakes the drains when the last guard is dropped.
    idle: Notify,
    /// Whether the process is about to exit, so that a new run could not finish.
    is_closed: AtomicBool,
    /// Announces a drain to the tasks that are waiting for a failed claim to arrive.
    drains: broadcast::Sender<LastLook>,
}

/// A drain's request to look for a failed claim once more. The drain waits until each task has dropped its clone.
pub(in crate::run) type LastLook = Arc<oneshot::Sender<()>>;

#[derive(Default)]
struct RunTable {
    /// The runs, by record. At most one for each record is running, because a process never runs a key twice at the
    /// same time. Others may be ending.
    runs: HashTable<Arc<RunContext>>,
    renewers: Vec<Renewer>,
}

/// A task that renews leases.
struct Renewer {
    schedule: Schedule,
    /// The task holds the receiver, and so wakes up when this is dropped.
    stop_signal: oneshot::Sender<()>,
}

/// The result of [`ActiveRuns::take_due_renewals`].
pub(in crate::run) struct DueRenewals {
    /// The runs whose leases have to be renewed now.
    pub(in crate::run) runs: Vec<Arc<RunContext>>,
    /// When the first renewal of any other run is due.
    pub(in crate::run) next_due: Option<Instant>,
}

/// Counts a run as active, from just before its claim until the end of its final write.
pub(in crate::run) struct RunGuard {
    active_runs: Arc<ActiveRuns>,
    /// The run, once it is in the table.
    run: Option<Arc<RunContext>>,
    /// The run's `max_runs` permit, if the number of runs is limited.
    permit: Option<OwnedSemaphorePermit>,
    /// Counts the run in the gauge of active runs.
    gauge: observe::GaugeGuard,
}

/// The result of [`RunGuard::register`].
#[must_use]
pub(in crate::run) enum Registered {
    Added,
    /// The run was added, but no task renews its lease yet. The caller has to start one, which keeps this stop signal.
    NeedsRenewer(oneshot::Receiver<()>),
    /// Nothing was added, because this other run of the process still has the key.
    AlreadyRunning(Arc<RunContext>),
}

impl Default for ActiveRuns {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            live: AtomicUsize::new(0),
            idle: Notify::new(),
            is_closed: AtomicBool::new(false),
            drains: broadcast::Sender::new(1),
        }
    }
}

/// The count of the runs, and the shutdown.
impl ActiveRuns {
    /// Counts one more run, until the returned guard is dropped.
    pub(in crate::run) fn enter(self: &Arc<Self>) -> RunGuard {
        self.live.fetch_add(1, Ordering::SeqCst);
        RunGuard { active_runs: Arc::clone(self), run: None, permit: None, gauge: observe::GaugeGuard::active() }
    }

    /// Returns the number of runs that a drain would wait for.
    pub(crate) fn live(&self) -> usize {
        self.live.load(Ordering::SeqCst)
    }

    /// Waits until no run is left, for at most `time_limit`. Returns how many runs are left.
    pub(crate) async fn drain(&self, time_limit: Duration) -> usize {
        let drained = async {
            self.until_idle().await;
            // The looks come last, because the store may execute a failed claim while the runs end.
            if !time_limit.is_zero() {
                self.request_last_looks().await;
            }
        };
        let _ = timeout(time_limit, drained).await;
        self.live()
    }

    async fn until_idle(&self) {
        loop {
            // This is created before the check, so that no wake-up is missed in between.
            let idle = self.idle.notified();
            if self.live() == 0 {
                return;
            }
            idle.await;
        }
    }

    /// Asks the task of each failed claim to look for its record once more, and waits briefly for those looks.
    async fn request_last_looks(&self) {
        let (last_look, all_looks_done) = oneshot::channel();
        let has_failed_claims = self.drains.send(Arc::new(last_look)).is_ok();
        if has_failed_claims {
            let _ = timeout(LAST_LOOK_TIMEOUT, all_looks_done).await;
            self.until_idle().await;
        }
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
}

/// The table of the runs.
impl ActiveRuns {
    /// Returns the run with this fencing token, if it belongs to this process.
    pub(in crate::run) fn find(&self, id: &RecordId, token: Token) -> Option<Arc<RunContext>> {
        self.table().runs.find(id.table_hash, |run| run.token() == token).cloned()
    }

    /// Returns the fencing token of the local run that really has a record which is abandoned under `token`.
    ///
    /// That is any run of the key that is still running, or the run with `token` while it releases the key.
    pub(in crate::run) fn local_owner(&self, id: &RecordId, token: Token) -> Option<Token> {
        let is_owner = |run: &Arc<RunContext>| {
            let state = run.state();
            match state.ownership.stage() {
                RunStage::Running => run.id == *id,
                RunStage::Releasing => state.ownership.claim().token == token,
                RunStage::Ended => false,
            }
        };
        self.table().runs.find(id.table_hash, is_owner).map(|run| run.token())
    }

    /// Returns the runs on this schedule whose leases have to be renewed now. A returned run is not due again until its
    /// renewal schedules the next one.
    pub(in crate::run) fn take_due_renewals(&self, schedule: Schedule, now: Instant) -> DueRenewals {
        let mut due = DueRenewals { runs: Vec::new(), next_due: None };
        for run in self.table().runs.iter().filter(|run| run.schedule == schedule) {
            let mut state = run.state();
            if state.ownership.take_due_renewal(now) {
                due.runs.push(Arc::clone(run));
            } else if let Some(renew_at) = state.ownership.next_renewal() {
                due.next_due = Some(due.next_due.map_or(renew_at, |next_due| next_due.min(renew_at)));
            }
        }
        due
    }

    /// Unregisters the task that renews the leases on this schedule, so that a later claim starts a new one.
    ///
    /// Returns `false` if the task has to continue, because there still are runs on its schedule.
    pub(in crate::run) fn try_stop_renewing(&self, schedule: Schedule) -> bool {
        let mut table = self.table();
        if table.runs.iter().any(|run| run.schedule == schedule) {
            return false;
        }
        table.renewers.retain(|renewer| renewer.schedule != schedule);
        true
    }

    /// Locks the table. Code that also needs a run's state has to lock the table first.
    fn table(&self) -> MutexGuard<'_, RunTable> {
        // A panic cannot leave the table in an inconsistent state.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Shows only the number of the runs.
impl fmt::Debug for ActiveRuns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActiveRuns").field("live", &self.live).finish_non_exhaustive()
    }
}

impl RunGuard {
    /// Takes one of the `max_runs` permits unless this run has one. Returns `false` if none is left.
    pub(in crate::run) fn try_acquire_permit(&mut self, permits: Arc<Semaphore>) -> bool {
        if self.permit.is_none() {
            self.permit = permits.try_acquire_owned().ok();
        }
        self.permit.is_some()
    }

    /// Lets another run have this run's `max_runs` permit.
    pub(in crate::run) fn release_permit(&mut self) {
        self.permit = None;
    }

    /// Gives up the permit and leaves the gauge while the caller waits for another run. A drain still waits for the
    /// caller, because it may yet run.
    pub(in crate::run) fn pause(&mut self) {
        self.release_permit();
        self.gauge.leave();
    }

    /// Counts the caller in the gauge again after [`pause`](Self::pause).
    pub(in crate::run) fn resume(&mut self) {
        self.gauge = observe::GaugeGuard::active();
    }

    /// Adds a run to the table, unless this process is already running its key.
    pub(in crate::run) fn register(&mut self, run: &Arc<RunContext>) -> Registered {
        // A failed claim is not running. It may stand beside a live run of its key, and has no lease to renew.
        let is_running = run.is_running();
        let hash = run.id.table_hash;

        let mut table = self.active_runs.table();
        if is_running && let Some(live_run) = table.runs.find(hash, |other| other.id == run.id && other.is_running()) {
            return Registered::AlreadyRunning(Arc::clone(live_run));
        }
        table.runs.insert_unique(hash, Arc::clone(run), |run| run.id.table_hash);
        self.run = Some(Arc::clone(run));

        // A task also ends when its runtime shuts down.
        table.renewers.retain(|renewer| !renewer.stop_signal.is_closed());
        if !is_running || table.renewers.iter().any(|renewer| renewer.schedule == run.schedule) {
            return Registered::Added;
        }
        let (stop_signal, receiver) = oneshot::channel();
        table.renewers.push(Renewer { schedule: run.schedule, stop_signal });
        Registered::NeedsRenewer(receiver)
    }

    /// Returns a guard for a task that outlasts this run, so that a drain waits for that task too.
    pub(in crate::run) fn for_background_task(&self) -> Self {
        self.active_runs.enter()
    }

    /// Ends this run, and returns a receiver for the next drains.
    ///
    /// The guard is dropped after the subscription, so a drain that has waited for this run reaches the receiver.
    pub(in crate::run) fn leave_until_drain(self) -> broadcast::Receiver<LastLook> {
        self.active_runs.drains.subscribe()
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        if let Some(run) = self.run.take() {
            let mut table = self.active_runs.table();
            if let Ok(entry) = table.runs.find_entry(run.id.table_hash, |other| Arc::ptr_eq(other, &run)) {
                entry.remove();
            }
            drop(table);
            run.state().ownership.finish();
        }

        // The gauge is updated before a drain is woken, so that metrics that are exported after the drain are correct.
        self.gauge.leave();
        let was_last = self.active_runs.live.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last {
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
            state::context::{ClaimStatus, Takeover},
        },
        store::Claim,
    };

    fn run() -> Arc<RunContext> {
        let engine = Arc::clone(&crate::options::engine(Arc::new(crate::MemoryStore::new()), None).engine);
        let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
        let claim = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), engine.lease);
        let status = ClaimStatus::Confirmed { lease_start: Instant::now(), replaced: None };
        Arc::new(RunContext::new(&engine, id, claim, AttemptNumber::from_store(1), Takeover::default(), status))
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

        let early = run.state().ownership.subscribe_to_end().unwrap();
        run.state().ownership.note_taken_over();
        early.await;
        assert!(run.state().ownership.subscribe_to_end().is_none());
        assert_eq!(active_runs.live(), 1, "a drain waits for it");
    }
}
