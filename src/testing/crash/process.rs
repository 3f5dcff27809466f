//! The simulated process, which serves a client's tries and crashes at a chosen moment.
//!
//! Each trial has one [`Process`]. Its [`serve`](Process::serve) runs every try on a new [`Scheduler`], which stops at
//! a checkpoint after each poll of any task. The [`Watched`](super::Watched) store reports each write. Polls and writes
//! together advance a clock, whose values are [`Moment`]s, and the process dies once that clock passes the moment that
//! the [`Search`](super::search::Search) has chosen.

use std::{
    fmt, mem,
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::task::yield_now;

use super::{report::Harm, scheduler::Scheduler, trial::Versions};
use crate::store::{Lease, RecordId, Store, Token};

/// How often the client sends its request before it gives up.
pub(super) const MAX_TRIES: usize = 20;

/// The lease that the records of a dead process get. It has already ended, and the abandoned record never expires.
pub(super) const DEAD_LEASE: Lease = Lease { term: Duration::ZERO, unsettled: Duration::MAX };

/// The simulated process that a crash test kills. Wrap your store with [`watch`](Self::watch), so that the test sees
/// its writes.
#[derive(Debug, Clone, Default)]
pub struct Process {
    history: Arc<Mutex<History>>,
}

/// What has happened in a trial so far. It spans all tries, and so survives the crash.
#[derive(Debug, Default)]
struct History {
    /// How far the trial has come.
    now: Moment,
    /// The process dies at the first checkpoint after this moment. This is `None` if no crash is still to come.
    dies_after: Option<Moment>,
    /// The crash, once it has happened.
    death: Option<Death>,
    /// The [`Death::writes`] of an earlier trial's crash for which the report already has a finding. If this process
    /// dies after the same number of writes, the report would ignore the outcome, so the client need not retry.
    reported: Option<usize>,
    /// The writes that the store has confirmed, in order.
    writes: Vec<Write>,
    /// The claims of the current try. The stores are not kept alive, because their connections must close in a crash.
    claims: Vec<(Weak<dyn Store>, RecordId, Token)>,
    /// The fencing tokens of earlier tries, whose runs no longer exist.
    dead_tokens: Vec<Token>,
    /// The scheduler of the current try, or `None` between tries.
    scheduler: Option<Arc<Scheduler>>,
    /// Whether a run wrote from a runtime other than the scheduler's, which the test cannot crash.
    has_escaped: bool,
    /// Whether a run has succeeded after it had dropped a guard of its transaction.
    has_dropped_guard: bool,
    /// Whether the next version of the handler got a retry.
    has_deployed: bool,
}

/// A point in a trial, which can be found again in the next trial. The derived `Ord` is the order in time.
///
/// With real I/O, the number of polls varies between trials. Polls are therefore counted only from the last write
/// boundary, so that no trial skips a crash before or after a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment {
    /// How many tries the client had made before this one.
    tries: usize,
    /// How many write boundaries this try has crossed. Each write has one at its start and one at its end.
    boundaries: usize,
    /// How many checkpoints have passed since the last boundary.
    polls: usize,
}

/// When a process has crashed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Death {
    pub(super) moment: Moment,
    /// How many writes the store had confirmed by then.
    pub(super) writes: usize,
}

/// The name of a write to the store. The report locates a crash by the writes around it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Write {
    /// Claims the record, or takes it over.
    Claim,
    /// Records the intent to run the step with this name.
    Intent(String),
    /// Saves the result of the step with this name.
    Step(String),
    /// Saves the step list without starting or finishing a step.
    Progress,
    /// Commits a receipt. The test sees only the read that follows the commit, and crashes on both sides of that read.
    Receipt,
    /// Replaces the record's fencing token.
    NewToken,
    /// Ends the run, by completing, releasing or abandoning its record.
    Response,
}

// The methods with which a crash test runs a trial, and reads its outcome.
impl Process {
    /// Creates a process that dies at the first checkpoint after `moment`.
    pub(super) fn dying_after(moment: Moment) -> Self {
        let history = History { dies_after: Some(moment), ..History::default() };
        Self { history: Arc::new(Mutex::new(history)) }
    }

    /// Spares the client its retries if this process dies between the same two writes as the already reported `death`.
    pub(super) fn skip_retries_after(&self, death: Death) {
        self.history().reported = Some(death.writes);
    }

    /// Lets the client try until it accepts a response. The process restarts for each try.
    ///
    /// Returns an error if the trial has failed even before its check.
    pub(super) fn serve<F: Future<Output = bool>>(
        &self,
        versions: &Versions<impl Fn() -> F + ?Sized>,
    ) -> Result<(), Harm> {
        for earlier_tries in 0..MAX_TRIES {
            let has_crashed = self.death().is_some();
            let send = if has_crashed && let Some(next_version) = &versions.next {
                self.history().has_deployed = true;
                next_version
            } else {
                &versions.first
            };

            let is_accepted = self.run_try(earlier_tries, send);

            let history = self.history();
            if history.has_escaped {
                return Err(Harm::Escaped);
            }
            if history.has_dropped_guard {
                return Err(Harm::DroppedGuard);
            }
            if is_accepted || history.is_crash_already_reported() {
                return Ok(());
            }
        }
        Err(Harm::NoFinalResponse)
    }

    /// Sends the request once, on a new runtime. Returns whether the client has got a response that it accepts.
    fn run_try<F: Future<Output = bool>>(&self, earlier_tries: usize, send: impl Fn() -> F) -> bool {
        let scheduler = Arc::new(Scheduler::default());
        self.history().now = Moment { tries: earlier_tries, boundaries: 0, polls: 0 };
        self.history().scheduler = Some(Arc::clone(&scheduler));

        let request = async {
            self.end_leases_of_previous_try().await;
            send().await
        };
        let outcome = scheduler.run(request, || self.history().pass_checkpoint());
        self.history().scheduler = None;

        // There is no outcome if the process died before it responded.
        outcome.unwrap_or(false)
    }

    /// Ends the leases of the previous try, so that the client does not have to wait for them.
    async fn end_leases_of_previous_try(&self) {
        let claims = mem::take(&mut self.history().claims);
        self.history().dead_tokens.extend(claims.iter().map(|(_, _, token)| *token));

        // If a store has ended with the previous try, or if its call fails, `Watched` ends the lease at the next claim.
        for (store, id, token) in claims {
            if let Some(store) = store.upgrade() {
                let _ = store.renew(&id, token, DEAD_LEASE, None).await;
            }
        }
    }

    /// Returns when the process crashed, or `None` if it has not.
    pub(super) fn death(&self) -> Option<Death> {
        self.history().death
    }

    /// Returns whether the next version of the handler got a retry.
    pub(super) fn has_deployed(&self) -> bool {
        self.history().has_deployed
    }

    /// Returns the writes that the store has confirmed so far, in all tries.
    pub(super) fn writes(&self) -> Vec<Write> {
        self.history().writes.clone()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// The methods that the watched store calls during a try.
impl Process {
    /// Awaits a write to the store, with a crash point before it and after it.
    pub(super) async fn observe_write<T>(&self, name: Write, write: impl Future<Output = T>) -> T {
        self.observe_possible_write(name, write, |_| true).await
    }

    /// Awaits a store call between two crash points, and counts it as a write if `has_written` accepts its result.
    pub(super) async fn observe_possible_write<T>(
        &self,
        name: Write,
        call: impl Future<Output = T>,
        has_written: fn(&T) -> bool,
    ) -> T {
        self.yield_at_write_boundary().await;

        let result = call.await;
        if has_written(&result) {
            self.history().writes.push(name);
        }

        self.yield_at_write_boundary().await;
        result
    }

    /// Creates a crash point at the start or the end of a write, even if the store's call itself never yields.
    async fn yield_at_write_boundary(&self) {
        self.history().cross_write_boundary();
        yield_now().await;
    }

    /// Remembers a claim, so that the next try can end its lease.
    pub(super) fn note_claim(&self, store: Weak<dyn Store>, id: RecordId, token: Token) {
        self.history().claims.push((store, id, token));
    }

    /// Remembers that a run has succeeded after it had dropped a guard of its transaction, which fails the trial.
    pub(super) fn note_dropped_guard(&self) {
        self.history().has_dropped_guard = true;
    }

    /// Returns whether a fencing token belongs to an earlier try.
    pub(super) fn is_dead_token(&self, token: Token) -> bool {
        self.history().dead_tokens.contains(&token)
    }
}

impl History {
    /// Advances the clock by one poll, and breaks if the process has to die now.
    fn pass_checkpoint(&mut self) -> ControlFlow<()> {
        self.now.polls += 1;

        let is_crash_due = self.dies_after.is_some_and(|moment| self.now > moment);
        if !is_crash_due {
            return ControlFlow::Continue(());
        }

        // A trial has only one crash, so the retries run to their end.
        self.dies_after = None;
        self.death = Some(Death { moment: self.now, writes: self.writes.len() });
        ControlFlow::Break(())
    }

    /// Advances the clock past the start or the end of a write, and asks the scheduler for a checkpoint.
    fn cross_write_boundary(&mut self) {
        self.now.boundaries += 1;
        self.now.polls = 0;

        if let Some(scheduler) = &self.scheduler {
            if !scheduler.is_current_runtime() {
                self.has_escaped = true;
            }
            scheduler.request_checkpoint();
        }
    }

    /// Returns whether the process has died between two writes for which the report already has a finding.
    fn is_crash_already_reported(&self) -> bool {
        self.death.is_some_and(|death| self.reported == Some(death.writes))
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim => f.write_str("the claim"),
            Self::Intent(step) => write!(f, "the start of the step {step:?}"),
            Self::Step(step) => write!(f, "the step {step:?}"),
            Self::Progress => f.write_str("a write of the run's progress"),
            Self::Receipt => f.write_str("a receipt"),
            Self::NewToken => f.write_str("the new token"),
            Self::Response => f.write_str("the response"),
        }
    }
}
