//! Keeps track of the *runs* in this process. A run is one execution of a handler under an idempotency key.
//!
//! [`ActiveRuns`] has a counter and a table, and a run's [`RunGuard`] keeps both up to date:
//!
//! ```text
//! ActiveRuns::enter     before the request asks the store for its key (the claim)   counter + 1
//! RunGuard::register    once the claim has ended                                    added to the table
//! drop(RunGuard)        after the run's last write to the store                     removed, counter - 1
//! ```
//!
//! The counter lets a graceful shutdown *drain* the runs, which means to wait until all have ended. The table keeps a
//! process from running a key twice at once, even if the store has forgotten the first run. It also tells the renewal
//! tasks whose *leases* are due. A lease is a run's time-limited ownership of the key's record in the store.
//!
//! A claim that has returned an error may have been written anyway, or may still arrive. A background task checks for
//! such a *failed claim* a few times. A drain does not wait for all of those checks, but requests one *recheck* at
//! once.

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
    context::{RenewerId, RunContext},
    ownership::RunStage,
};
use crate::{
    observe,
    store::{RecordId, Token},
};

/// How long a drain waits for the rechecks of failed claims. Most of those claims never arrive, so they must not hold
/// up a shutdown if the store is down again.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);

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
    drains: broadcast::Sender<RecheckRequest>,
}

/// A drain's request to check for a failed claim once more.
///
/// Nothing is ever sent on this channel. Each task drops its clone after its check, and the last drop wakes the drain.
pub(in crate::run) type RecheckRequest = Arc<oneshot::Sender<()>>;

#[derive(Default)]
struct RunTable {
    /// The runs, hashed by their record's ID. At most one for each record is running, but others may still be ending.
    runs: HashTable<Arc<RunContext>>,
    renewers: Vec<Renewer>,
}

/// A task that renews the leases of all runs with its ID.
struct Renewer {
    renewer_id: RenewerId,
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
            // The rechecks come last, because the store may execute a failed claim while the runs end.
            if !time_limit.is_zero() {
                self.request_rechecks().await;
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

    /// Asks the task of each failed claim to check for its record once more, and waits briefly for those checks.
    async fn request_rechecks(&self) {
        let (recheck, all_rechecks_done) = oneshot::channel();
        let has_failed_claims = self.drains.send(Arc::new(recheck)).is_ok();
        if has_failed_claims {
            let _ = timeout(RECHECK_TIMEOUT, all_rechecks_done).await;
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
        self.lock_table().runs.find(id.table_hash, |run| run.token() == token).cloned()
    }

    /// Returns the fencing token of a run in this process that still holds a record which the store reports as
    /// abandoned under `token`.
    ///
    /// The store only knows that the lease has expired. The run may well be alive, and merely have missed a renewal.
    /// Any running run of the key counts, and so does the run with `token` while it is deleting the record.
    pub(in crate::run) fn local_owner(&self, id: &RecordId, token: Token) -> Option<Token> {
        let is_owner = |run: &Arc<RunContext>| {
            let state = run.state();
            match state.ownership.stage() {
                RunStage::Running => run.id == *id,
                RunStage::Releasing => state.ownership.claim().token == token,
                RunStage::Ended => false,
            }
        };
        self.lock_table().runs.find(id.table_hash, is_owner).map(|run| run.token())
    }

    /// Returns this renewer's runs whose leases have to be renewed now. A returned run is not due again until its
    /// renewal schedules the next one.
    pub(in crate::run) fn take_due_renewals(&self, renewer_id: RenewerId, now: Instant) -> DueRenewals {
        let mut due = DueRenewals { runs: Vec::new(), next_due: None };
        for run in self.lock_table().runs.iter().filter(|run| run.renewer_id == renewer_id) {
            let mut state = run.state();
            if state.ownership.take_due_renewal(now) {
                due.runs.push(Arc::clone(run));
            } else if let Some(renew_at) = state.ownership.next_renewal() {
                due.next_due = Some(due.next_due.map_or(renew_at, |next_due| next_due.min(renew_at)));
            }
        }
        due
    }

    /// Unregisters a renewal task, so that a later run starts a new one. Returns `false` if the task still has runs.
    ///
    /// The check and the removal share one hold of the lock, so no run can register with a task that is about to end.
    pub(in crate::run) fn try_stop_renewing(&self, renewer_id: RenewerId) -> bool {
        let mut table = self.lock_table();
        if table.runs.iter().any(|run| run.renewer_id == renewer_id) {
            return false;
        }
        table.renewers.retain(|renewer| renewer.renewer_id != renewer_id);
        true
    }

    /// Locks the table. Code that also needs a run's state has to lock the table first.
    fn lock_table(&self) -> MutexGuard<'_, RunTable> {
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

        let mut table = self.active_runs.lock_table();
        if is_running && let Some(live_run) = table.runs.find(hash, |other| other.id == run.id && other.is_running()) {
            return Registered::AlreadyRunning(Arc::clone(live_run));
        }
        table.runs.insert_unique(hash, Arc::clone(run), |run| run.id.table_hash);
        self.run = Some(Arc::clone(run));

        // Forget the renewal tasks that have died with their runtime, so that they are not mistaken for running ones.
        table.renewers.retain(|renewer| !renewer.stop_signal.is_closed());
        if !is_running || table.renewers.iter().any(|renewer| renewer.renewer_id == run.renewer_id) {
            return Registered::Added;
        }
        let (stop_signal, receiver) = oneshot::channel();
        table.renewers.push(Renewer { renewer_id: run.renewer_id, stop_signal });
        Registered::NeedsRenewer(receiver)
    }

    /// Returns a guard for a task that outlasts this run, so that a drain waits for that task too.
    pub(in crate::run) fn new_guard_for_task(&self) -> Self {
        self.active_runs.enter()
    }

    /// Ends this run, and returns a receiver for the recheck requests of later drains.
    ///
    /// `self` is dropped after the subscription. So a drain that has been waiting for this run already reaches the
    /// receiver.
    pub(in crate::run) fn leave_and_subscribe_to_drains(self) -> broadcast::Receiver<RecheckRequest> {
        self.active_runs.drains.subscribe()
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        if let Some(run) = self.run.take() {
            let mut table = self.active_runs.lock_table();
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
        run.state().ownership.set_taken_over();
        early.await;
        assert!(run.state().ownership.subscribe_to_end().is_none());
        assert_eq!(active_runs.live(), 1, "a drain waits for it");
    }
}
