//! The protocol. [`Claimant::perform`] carries a piece of guarded work from its claim to its end.
//!
//! ```text
//! claim ──► ours ───────► the work ──► complete   retries get the stored response
//!   │                              ├─► release    the key is as before
//!   │                              └─► abandon    the next run has a higher attempt number
//!   └─────► another's ──► replay, wait, refuse, or take over an abandoned record
//! ```
//!
//! Nothing in this file or its folder knows a request, a front end or a database. Responses are only values that it stores.

mod abandoned;
mod attempt;
mod claim;
mod clock;
mod ending;
mod engine;
mod executions;
mod forgetting;
mod leases;
mod ownership;
mod policy;
mod recovery;
mod result;
mod settling;
mod status;
mod steps;
mod supervision;
mod transaction;
mod waiters;
mod watch;
mod writes;

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use bytes::Bytes;
use http::Response;

pub use self::{
    attempt::{Attempt, NoTransaction},
    forgetting::Erased,
    policy::{Abandoned, Ask, OnAbandoned, OnOutage, Verdict},
    settling::Settled,
    status::KeyStatus,
    steps::{Receipt, StepError},
};
use self::{
    claim::Start,
    ending::ClientGets,
    executions::{Execution, Executions},
    ownership::{Noticed, Ownership},
    transaction::Transaction,
};
pub(crate) use self::{
    claim::{Claimant, Recognize},
    ending::{Ending, Meaning, Report},
    engine::Engine,
    ownership::Progress,
    policy::{Function, Policy},
    recovery::Recovery,
    result::Encoded,
};
use crate::{
    observe::{self, Event},
    reject::Rejection,
    response::StoredResponse,
    store::{Committed, Fenced, RecordId, StoreError, Token},
    task::Catch,
};

/// A piece of work, as a front end gives it to the engine. It keeps its own result.
pub(crate) trait Work {
    /// Returns the claim of a layer around this one for the same request, and how to recognize the work after a mismatch.
    fn identity(&self) -> (Option<Token>, impl Recognize);

    /// Returns the record for the response of an [`OnAbandoned::ask`] callback.
    fn encode(&self, response: &mut Response<Bytes>) -> StoredResponse;

    /// Does the work without a record. There is no attempt if a layer around this one has the record.
    fn run_unguarded(&mut self, attempt: Option<Attempt>) -> impl Future<Output = ()>;

    /// Does the work, and reports how it wants its run to end.
    fn run(&mut self, run: &Run) -> impl Future<Output = Report>;

    /// Drops whatever may still use the transaction, such as a body that is being produced, because the store is needed.
    fn let_go(&mut self) {}
}

/// A run that owns its record.
pub(crate) struct Run {
    ownership: Arc<Ownership>,
    /// Exists until the last write. A drain waits for it.
    execution: Option<Execution>,
    /// The writes of the work in the database, until they are committed or rolled back.
    transaction: Option<Box<Transaction>>,
}

/// What a caller gets.
pub(crate) enum Performed {
    /// The result of the work, which ran without a record.
    Unguarded,
    /// The result of the work. If its report was partial, the run may continue.
    Worked { run: Run, is_stored: bool },
    /// The response of an [`OnAbandoned::ask`] callback, which is now stored.
    Verdict(Box<Response<Bytes>>),
    /// This, whether or not the work ran.
    Reply(Reply),
}

/// What a caller gets in place of the result of its own work.
#[derive(Debug)]
pub(crate) enum Reply {
    Stored(StoredResponse),
    /// A rejection, and the failure of the store that caused it.
    Refused(Rejection, Option<StoreError>),
}

impl From<Rejection> for Reply {
    fn from(rejection: Rejection) -> Self {
        Self::Refused(rejection, None)
    }
}

impl Claimant {
    /// Claims the record, asks about earlier runs, does the work and ends its run. A panic of the work continues after that.
    // Each request allocates this future, so rare parts are boxed, here and in what it calls. See `guard`.
    pub(crate) async fn perform(&mut self, work: &mut impl Work) -> Performed {
        let mut run = 'ours: {
            let start = {
                let (outer, recognize) = work.identity();
                self.start(outer, &recognize).await
            };
            let attempt = match start {
                Start::Run(run) => break 'ours run,
                Start::Reply(reply) => return Performed::Reply(reply),
                Start::Unprotected => Some(Attempt::unprotected(&self.id, self.claim.fingerprint)),
                Start::Nested => None,
            };
            Box::pin(work.run_unguarded(attempt)).await;
            return Performed::Unguarded;
        };
        if self.attempt > 1
            && let Some(performed) = Box::pin(run.ask(work)).await
        {
            return performed;
        }
        // Before the work, because a read that fails after it would have to discard what it has done.
        if self.attempt > 1
            && self.engine.policy.tracks_half_done
            && let Err(reply) = Box::pin(run.read_earlier_steps(self.idle_secs)).await
        {
            return Performed::Reply(reply);
        }
        if run.prepare_transaction().is_err() {
            let _ = Box::pin(run.end(Report::nothing_done())).await;
            return Performed::Reply(Rejection::StoreUnavailable.into());
        }
        let report = match (Catch { future: run.supervise(work.run(&run)) }).await {
            Ok(Some(report)) => report,
            Ok(None) => {
                Box::pin(run.abandon()).await;
                return Performed::Reply(Rejection::TimedOut.into());
            }
            Err(panic) => {
                Box::pin(run.abandon()).await;
                resume_unwind(panic)
            }
        };
        match run.end_with(report, || work.let_go()).await {
            Ok(is_stored) => Performed::Worked { run, is_stored },
            Err(reply) => Performed::Reply(reply),
        }
    }
}

impl Run {
    pub(crate) fn id(&self) -> &RecordId {
        &self.ownership.id
    }

    /// Reads the steps of earlier attempts, the last of which ended so many seconds ago. Ends the run if that fails.
    async fn read_earlier_steps(&mut self, idle_secs: u32) -> Result<(), Reply> {
        let Err(failure) = self.ownership.load_steps().await else {
            let latest = clock::ago(Duration::from_secs(idle_secs.into()));
            self.ownership.journal().date(latest, self.ownership.engine.policy.record_age.map(clock::ago));
            return Ok(());
        };
        let _ = self.end(Report::nothing_done()).await;
        Err(match failure {
            StepError::Store(error) if error.is_damaged() => Reply::Refused(Rejection::RecordDamaged, Some(error)),
            StepError::Store(error) => Reply::Refused(Rejection::StoreUnavailable, Some(error)),
            _ => Rejection::InFlight.into(),
        })
    }

    /// Ends this run as [`ending::decide`] says, and returns whether its response is stored. After a partial report, the run
    /// continues instead, unless its transaction or its interruption has ended it.
    ///
    /// # Errors
    ///
    /// Returns the reply that the caller gets in place of the result of the work.
    // A closure in a generic caller would compile `end_with` once more for each handler.
    pub(crate) fn end(&mut self, report: Report) -> impl Future<Output = Result<bool, Reply>> {
        self.end_with(report, || ())
    }

    /// Does the same as [`end`](Self::end). `let_go` drops whatever may still use the transaction.
    async fn end_with(&mut self, report: Report, let_go: impl FnOnce()) -> Result<bool, Reply> {
        // A rollback may show only now that the transaction has failed. And a commit in doubt may be waiting for its locks.
        if !report.commits || self.ownership.has_misused_transaction() {
            self.roll_back().await;
        }
        if report.needs_certainty() && self.ownership.has_commit_in_doubt() {
            Box::pin(self.ownership.resolve_commits()).await;
        }
        let (is_partial, is_interrupted) = (report.is_partial, !matches!(report.ending, Ending::Release));
        let is_verdict = report.meaning == Meaning::Verdict;
        let mut noticed = Noticed { has_writes: self.has_open_transaction(), is_behind: false };
        if noticed.has_writes && self.ownership.bars_commits() {
            noticed.has_writes = Box::pin(self.has_written()).await;
        }
        if self.ownership.may_be_behind(&report) {
            noticed.is_behind = Box::pin(self.ownership.read_steps_if(|_| true)).await.is_err();
        }
        let (mut ending, client_gets) = self.ownership.decide(report, noticed);
        if let Ending::Complete(response) = &mut ending {
            if self.transaction.is_some() {
                // A recovery states the outcome of its successes too.
                let is_verdict =
                    is_verdict && (!self.ownership.engine.policy.is_recovering || response.status().as_u16() >= 400);
                match Box::pin(self.commit(response)).await {
                    Ok(Committed::Applied) => return Ok(true),
                    Ok(Committed::Untouched) => {}
                    // The handler has seen its statement fail, and every retry would end in the same way.
                    Err(_)
                        if is_verdict
                            && self.ownership.monitor.as_ref().is_some_and(|monitor| monitor.activity().is_aborted) =>
                    {
                        observe::emit(&Event::WritesAborted(self.id()));
                    }
                    failed => {
                        let_go();
                        return Box::pin(self.end_after_commit(failed.err())).await.map(|()| true);
                    }
                }
            }
            if is_partial {
                return Ok(true);
            }
        } else if client_gets == ClientGets::NotCommitted {
            let_go();
        }
        self.roll_back().await;
        let is_stored = matches!(ending, Ending::Complete(_));
        if self.write_last(ending, is_interrupted).await == Fenced::Lost && is_interrupted {
            self.ownership.report_loss();
            // A key has only one response.
            if is_stored && let Some(reply) = Box::pin(self.ownership.superseding()).await {
                return Err(reply);
            }
        }
        match client_gets {
            ClientGets::Own => Ok(is_stored),
            ClientGets::NotCommitted => Err(Reply::Refused(Rejection::NotCommitted, self.ownership.misuse())),
        }
    }

    /// Ends an interrupted run. Its lease ends at once, and the next run has a higher attempt number.
    pub(crate) async fn abandon(&mut self) {
        let _ = self.end(Report::interrupted()).await;
    }

    /// Returns whether the last write is done or left to the background.
    pub(crate) fn has_ended(&self) -> bool {
        self.execution.is_none()
    }

    /// Gives the turn of this run to another one, because this run only waits from now on.
    pub(crate) fn release_permit(&mut self) {
        if let Some(execution) = &mut self.execution {
            execution.permit = None;
        }
    }

    /// Returns what this key has begun. In a later attempt, this may have to read the record.
    pub(crate) async fn progress(&self) -> Progress {
        self.ownership.progress().await
    }
}
