//! The state of one run. Its work, its renewals and its last write all share this one value.

use std::{
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{
    sync::{Mutex as AsyncMutex, Semaphore},
    time::Instant,
};

use super::{
    Ending, Engine, Report,
    ending::{self, ClientGets, Effects},
    leases::{RENEWALS_PER_LEASE, Schedule},
    steps::Journal,
};
use crate::{
    observe::{self, Event},
    store::{Claim, RecordId, StoreError, Token, TransactionMonitor},
    task::RuntimeId,
};

/// What a run owns, from its claim to its last write.
pub(crate) struct Ownership {
    pub(super) engine: Arc<Engine>,
    pub(super) id: RecordId,
    /// 1 for the first run of a key, and one more after each interrupted run.
    pub(super) attempt: u32,
    pub(super) schedule: Schedule,
    /// When the work has taken longer than the policy allows.
    pub(super) deadline: Option<Instant>,
    /// What the store reports about the transaction, in transactional mode.
    pub(super) monitor: Option<TransactionMonitor>,
    /// Held during a renewal, and during a read or write of the steps. If both are needed, they are locked in this order.
    pub(super) renewing: AsyncMutex<()>,
    pub(super) saving: AsyncMutex<()>,
    state: Mutex<State>,
}

pub(super) struct State {
    /// Contains the token, which every write carries. Only the resolution of a commit in doubt changes it.
    pub(super) claim: Claim,
    pub(super) stage: Stage,
    pub(super) tenure: Tenure,
    pub(super) renew_at: Option<Instant>,
    /// Whether another run had the record in the meantime. That run may have taken effect.
    pub(super) is_shared: bool,
    /// What the run has done, if it uses steps.
    pub(super) journal: Option<Box<Journal>>,
    /// Has no permits, and is closed to wake up the retries that wait.
    waiters: Option<Arc<Semaphore>>,
}

/// The progress of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The handler is running, or its response is being stored.
    Running,
    /// Nothing was executed under this claim, and the key is being freed.
    Freeing,
    /// The claim is being abandoned, or the last write is done.
    Ended,
}

/// What a run last heard about its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    /// The store has accepted a claim or renewal that was sent at this time.
    Since(Instant),
    /// The record may not have our token.
    Unknown,
    /// Another run has the record, so it is useless to wait for this one.
    Taken,
}

/// What a key has begun: steps, receipts or its transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) in_this_run: bool,
    /// Also `true` if the record cannot be read.
    pub(crate) in_any_run: bool,
    pub(crate) has_finished_steps: bool,
}

/// Access to the journal of a run. It locks the whole state.
pub(super) struct JournalGuard<'a>(MutexGuard<'a, State>);

impl Ownership {
    /// `since` is when the lease began. Without it, the claim has failed but may exist in the store, and is being freed.
    pub(super) fn new(engine: &Arc<Engine>, id: RecordId, claim: Claim, attempt: u32, since: Option<Instant>) -> Self {
        Self {
            engine: Arc::clone(engine),
            id,
            attempt,
            schedule: (RuntimeId::current(), claim.lease.term),
            deadline: engine.policy.run_timeout.and_then(|longest| Instant::now().checked_add(longest)),
            monitor: engine.transactions.is_some().then(TransactionMonitor::default),
            renewing: AsyncMutex::default(),
            saving: AsyncMutex::default(),
            state: Mutex::new(State {
                stage: if since.is_some() { Stage::Running } else { Stage::Freeing },
                tenure: since.map_or(Tenure::Unknown, Tenure::Since),
                renew_at: since.map(|since| since + claim.lease.term / RENEWALS_PER_LEASE),
                claim,
                is_shared: false,
                journal: None,
                waiters: None,
            }),
        }
    }

    // A panic cannot leave it in an inconsistent state, because no code of the user runs under the lock.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the journal, which the first call creates.
    pub(super) fn journal(&self) -> JournalGuard<'_> {
        let mut state = self.state();
        state.journal.get_or_insert_with(|| Box::new(Journal::new(self.attempt > 1, &self.engine.policy)));
        JournalGuard(state)
    }

    pub(super) fn claim(&self) -> Claim {
        self.state().claim.clone()
    }

    pub(crate) fn token(&self) -> Token {
        self.state().claim.token
    }

    pub(super) fn is_running(&self) -> bool {
        self.state().stage == Stage::Running
    }

    /// Returns whether a transaction with a receipt may have committed without the work knowing it.
    pub(super) fn has_commit_in_doubt(&self) -> bool {
        self.state().journal.as_ref().is_some_and(|journal| journal.has_commit_in_doubt())
    }

    /// Returns whether the transaction of this run was used where a rollback could not undo what depends on it.
    pub(super) fn has_misused_transaction(&self) -> bool {
        self.monitor.as_ref().is_some_and(TransactionMonitor::is_misused)
    }

    /// Returns the mistake of the work, if its use of a transaction has kept the run from completing.
    pub(super) fn misuse(&self) -> Option<StoreError> {
        let is_foreign = self.state().journal.as_ref().is_some_and(|journal| journal.has_foreign_writes);
        (is_foreign || self.has_misused_transaction()).then(|| StoreError::rejected(TransactionMonitor::MISUSE))
    }

    /// Returns whether the work has taken another path than an earlier attempt, and logs that. For example, that attempt
    /// has refunded a charge, and this one books it.
    pub(super) fn has_changed_path(&self) -> bool {
        let left_out = self.state().journal.as_ref().and_then(|journal| journal.left_out());
        left_out.inspect(|name| observe::emit(&Event::StepLeftOut(&self.id, name))).is_some()
    }

    /// Decides how the run ends. Unless it completes, no step can begin afterwards. `known` is what the caller has noticed.
    pub(super) fn decide(&self, report: Report, known: Effects) -> (Ending, ClientGets) {
        let mut state = self.state();
        let of_steps = state.journal.as_ref().map_or(Effects::None, |journal| journal.effects());
        let of_others = if state.is_shared { Effects::Finished } else { Effects::None };
        let of_transaction = match &self.monitor {
            Some(monitor) if monitor.is_misused() => Effects::CommitInDoubt,
            Some(monitor) if monitor.has_failed() => Effects::Failed,
            _ => Effects::None,
        };
        let decided = ending::decide(report, known.max(of_steps).max(of_others).max(of_transaction), self.attempt);
        match decided.0 {
            Ending::Complete(_) => {}
            // Another run of the key may begin as soon as the store allows it.
            Ending::Release => state.stage = Stage::Freeing,
            Ending::Abandon => state.stop(),
        }
        decided
    }

    pub(super) async fn progress(&self) -> Progress {
        let is_unknown = self.attempt > 1 && self.load_steps().await.is_err();
        let state = self.state();
        let journal = state.journal.as_deref();
        let in_this_run = journal.is_some_and(|journal| journal.is_used) || self.has_begun_transaction();
        Progress {
            in_this_run,
            in_any_run: in_this_run || is_unknown || journal.is_some_and(|journal| journal.is_in_record),
            has_finished_steps: journal.is_some_and(|journal| journal.finished() > 0),
        }
    }

    pub(super) fn has_begun_transaction(&self) -> bool {
        self.monitor.as_ref().is_some_and(TransactionMonitor::has_begun)
    }

    /// Resolves when this run ends or loses its record. Returns `None` if that has already happened.
    pub(super) fn watch(&self) -> Option<impl Future<Output = ()> + use<>> {
        let mut state = self.state();
        let is_awaited = state.stage != Stage::Ended && state.tenure != Tenure::Taken;
        let waiters =
            is_awaited.then(|| Arc::clone(state.waiters.get_or_insert_with(|| Arc::new(Semaphore::new(0)))))?;
        Some(async move { drop(waiters.acquire().await) })
    }
}

impl State {
    /// Returns whether the lease is running, as far as this process knows.
    pub(super) fn has_lease(&self) -> bool {
        matches!(self.tenure, Tenure::Since(since) if since.elapsed() < self.claim.lease.term)
    }

    /// Records what the store has said. If another run has the record, this wakes up everything that waits for this one.
    pub(super) fn set_tenure(&mut self, tenure: Tenure) {
        self.tenure = match (self.tenure, tenure) {
            (Tenure::Since(known), Tenure::Since(sent)) => Tenure::Since(known.max(sent)),
            _ => tenure,
        };
        if tenure == Tenure::Taken {
            self.wake_waiters();
        }
    }

    /// Ends the renewals, and lets no step begin.
    pub(super) fn stop(&mut self) {
        (self.stage, self.renew_at) = (Stage::Ended, None);
    }

    pub(super) fn wake_waiters(&mut self) {
        if let Some(waiters) = self.waiters.take() {
            waiters.close();
        }
    }
}

impl JournalGuard<'_> {
    pub(super) fn state(&self) -> &State {
        &self.0
    }
}

const CREATED: &str = "the journal was created together with its guard";

impl Deref for JournalGuard<'_> {
    type Target = Journal;

    fn deref(&self) -> &Journal {
        self.0.journal.as_deref().expect(CREATED)
    }
}

impl DerefMut for JournalGuard<'_> {
    fn deref_mut(&mut self) -> &mut Journal {
        self.0.journal.as_deref_mut().expect(CREATED)
    }
}
