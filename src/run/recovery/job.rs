//! Calls the user's recovery function for one crashed request.
//!
//! A handler has charged a card and crashed, and no client has retried. The request's database row (its *record*) is
//! now *abandoned*: its owner has stopped renewing its *lease*, the time for which it owns the record. The background
//! scan has read the record, and has scheduled a [`RecoveryJob`].
//!
//! Minutes can pass before the job runs, and every instance of the service schedules the same job. So it proceeds with
//! care:
//!
//! 1. `is_still_due` checks that nothing has happened to the record in the meantime.
//! 2. `take_over_and_run` *claims* the record, an atomic write that makes this job its owner. The claim names the
//!    previous owner's *fencing token*, a unique ID. So only one instance succeeds, and none does after a retry.
//! 3. `call_function` calls the recovery function in place of the handler.
//!
//! From the claim on, this is an ordinary *run* of the request, which `lifecycle` supervises and ends.

use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{Either, select};
use tokio::time::{Instant, sleep_until};

use super::{Recoverer, RecoveryOutput, ScanTarget};
use crate::{
    fingerprint::Fingerprint,
    observe::{self, Event, Route},
    reject::Rejection,
    run::{
        lifecycle::{
            claim::PendingClaim,
            end::RunStatus,
            run::{Run, Start},
        },
        rules::{
            admission::Reply,
            final_write::{FinalWrite, WorkReport},
            mode::Role,
            policy::{Function, OnOutage, RecoveryKind, Retries},
        },
        state::{context::RunContext, coordinator::Coordinator},
    },
    store::{Record, RecordId, State, Token, TransactionalStore, lifetime::LATE_RETRIES},
    task::MustFinish,
};

/// The timeout of a recovery if the layer has no `run_timeout`. Without one, calls that hang would keep their slots in
/// the scan's queue and their `max_runs` permits forever.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How much sooner than it is due a recovery may start, because the store's clock and this process's can differ.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The scheduled recovery of one record, with what the scan has read from that record.
pub(super) struct RecoveryJob {
    /// The layer or `Once` that has the record's recovery function.
    pub(super) target: Weak<ScanTarget>,
    pub(super) function_name: Arc<str>,
    /// The store's transactions, if any layer with this function gives its handlers a transaction, even if `target`
    /// does not. The record may come from that layer.
    pub(super) transactions: Option<Arc<dyn TransactionalStore>>,
    pub(super) id: RecordId,
    /// The fencing token of the interrupted run. The job takes the record over only if it still has this token.
    pub(super) token: Token,
    pub(super) fingerprint: Fingerprint,
    /// Whether the crash has interrupted a call to another service, which may or may not have taken effect.
    pub(super) has_unfinished_step: bool,
    /// When the scan read the record.
    pub(super) read_at: Instant,
    /// How old the record was at `read_at`.
    pub(super) age: Duration,
    /// For how long the record had been abandoned at `read_at`.
    pub(super) abandoned_for: Duration,
}

/// How a [`RecoveryJob`] has ended.
pub(super) enum JobOutcome {
    /// The record was completed or released.
    Finished,
    /// The job has taken the record over, but the work is still unfinished.
    Failed,
    /// The job did not get the record, for example because another run was faster.
    NotStarted,
}

impl RecoveryJob {
    /// Takes the record over, unless another run is faster, and calls its recovery function.
    pub(super) async fn run(self) -> JobOutcome {
        // The layer may have been dropped since the job was scheduled.
        let Some(target) = self.target.upgrade() else { return JobOutcome::NotStarted };
        let Some(recoverer) = target.recoverer(&self.function_name) else { return JobOutcome::NotStarted };
        if !self.is_still_due(&target.coordinator).await {
            return JobOutcome::NotStarted;
        }

        let waited = self.read_at.elapsed();
        let mut coordinator = self.derive_coordinator(&target.coordinator, &recoverer.kind, self.age + waited);
        if let Some(store) = self.transactions {
            coordinator = coordinator.with_transactions(store);
        }

        let mut pending_claim = PendingClaim::new(&coordinator, self.id, self.fingerprint, MustFinish::default());
        pending_claim.prepare_recovery(self.token, self.abandoned_for + waited);

        // The option `max_runs` limits how many runs are active. The permit comes before the claim, so that a job that
        // cannot run leaves the record untouched.
        if !pending_claim.try_acquire_permit() {
            return JobOutcome::NotStarted;
        }
        // Metrics and traces treat the recovery as a request without a route.
        Route::Unknown.around(observe::request(recoverer.take_over_and_run(pending_claim))).await
    }

    /// Returns whether the record has stayed abandoned since the scan read it.
    ///
    /// The handler may not have crashed, but only have lost its connection to the store. It may have come back under
    /// the same fencing token, started a charge, and lost the connection again. A recovery could then refund that
    /// charge while it is under way. So after any sign of life, the whole delay starts again.
    async fn is_still_due(&self, coordinator: &Coordinator) -> bool {
        let waited = self.read_at.elapsed();
        // The scan's own read is still fresh.
        if waited < CLOCK_TOLERANCE {
            return true;
        }

        let Ok(Some(record)) = coordinator.current_record(&self.id).await else { return false };
        let State::Abandoned { since } = record.state else { return false };
        // `since` is the time since the lease ended. If it is less than expected, the lease was renewed in between.
        record.token == self.token && since + CLOCK_TOLERANCE >= self.abandoned_for + waited
    }

    /// Returns the store and the options with which the recovery runs: those of `layer`, with a few changes.
    fn derive_coordinator(&self, layer: &Coordinator, kind: &RecoveryKind, age: Duration) -> Arc<Coordinator> {
        // A `recover_from` function continues the handler, and so calls an unfinished step again. It may do that only
        // if a client's retry may. The user's option `on_abandoned` decides:
        //
        // * `Refuse` never allows it.
        // * `ask` has a callback, which is asked during the claim if the record has such a step. The function then runs
        //   only if the callback agrees.
        // * All other values allow it.
        //
        // `needs_settling` is true for the first two.
        let retries = &layer.policy.retries;
        let is_recover_from = kind.decision.is_some();
        let asks_callback = is_recover_from && self.has_unfinished_step && matches!(retries, Retries::Ask(_));
        let role = if is_recover_from {
            Role::RecoverFrom { age, repeats_steps: asks_callback || !retries.needs_settling() }
        } else {
            Role::Recover { age }
        };

        layer.for_role(role, |policy| {
            policy.retries = if asks_callback { retries.clone() } else { Retries::Rerun };
            // A handler may be allowed to run without a record while the store is down. A recovery needs its record.
            policy.outage = OnOutage::Refuse;
            // The client has not seen the response, so a late retry has to find it. Otherwise the work would run again.
            policy.retention = policy.retention.max(LATE_RETRIES);
            policy.run_timeout.get_or_insert(DEFAULT_TIMEOUT);
        })
    }
}

impl Recoverer {
    /// Claims the record, calls the recovery function, and ends the run.
    async fn take_over_and_run(&self, mut pending_claim: PendingClaim) -> JobOutcome {
        observe::identified(&pending_claim.id);

        // A recovery does not run inside another idempotency layer.
        let outer_token = None;
        let Function(encode) = &self.encode;
        let mut run = match pending_claim.start(outer_token, &never_recognize, encode.as_ref()).await {
            Start::Run(run) => run,
            // The user's `OnAbandoned::ask` callback has completed the record with a response of its own.
            Start::Asked(_) => return JobOutcome::Finished,
            // That callback has blocked the recovery, probably because it could not find out what a step did.
            Start::Reply(Reply::Rejected(Rejection::OutcomeUnknown, _)) => return JobOutcome::Failed,
            // All instances start a recovery at the same time, and only one gets the record.
            Start::Reply(Reply::Rejected(rejection @ Rejection::InFlight, _)) => {
                observe::set_outcome(observe::Outcome::Refused(rejection.name()));
                return JobOutcome::NotStarted;
            }
            Start::Reply(_) | Start::Unprotected | Start::Nested => return JobOutcome::NotStarted,
        };

        let status = match run.work(self.call_function(&run)).await {
            Ok(report) => run.end(report).await,
            Err(stopped) => Err(run.stop(stopped).await),
        };
        match status {
            Ok(RunStatus::Ended(FinalWrite::Complete(_))) => {
                observe::emit(&Event::RecoverySucceeded(run.id(), run.context.attempt.get()));
                JobOutcome::Finished
            }
            Ok(RunStatus::Ended(FinalWrite::Release)) => JobOutcome::Finished,
            Ok(RunStatus::Ended(FinalWrite::Abandon) | RunStatus::Streaming) | Err(_) => JobOutcome::Failed,
        }
    }

    /// Calls the recovery function if it is still responsible for the record, and logs its error.
    async fn call_function(&self, run: &Run) -> WorkReport {
        // The record was released or has expired since the scan read it, so the claim has created a new one.
        if run.context.attempt.is_first() {
            return WorkReport::nothing_done();
        }
        // A retry has given the record to another function since the scan read it.
        if run.context.journal().owner_name() != Some(&self.kind.name) {
            return WorkReport::interrupted();
        }

        let Function(function) = &self.function;
        let RecoveryOutput { report, error } =
            match select(pin!(wait_for_lease_loss(&run.context)), function(run)).await {
                // The function is cancelled, because another instance may soon call it too.
                Either::Left(_) => return WorkReport::interrupted(),
                Either::Right((output, _)) => output,
            };

        // The function has left a step without a result. Its name tells the operator why the request is not finished.
        if let Some(step) = run.context.journal().unresolved_step() {
            observe::left_unresolved(step.name());
        }
        if let Some(error) = error {
            run.context.engine.warnings.emit(&Event::RecoveryFailed(run.id(), &*error));
        }
        report
    }
}

/// Treats a record with a different fingerprint (the hash of a request's content) as that of a different request.
///
/// The claim takes this callback because a retry may need a second look at such a record. A recovery does not, because
/// it claims with the very fingerprint that the scan has read.
fn never_recognize(_: &RecordId, _: &Record, _: Fingerprint) -> Option<Fingerprint> {
    None
}

/// Waits until the run's lease has ended without a renewal.
async fn wait_for_lease_loss(context: &RunContext) {
    loop {
        // Each renewal moves the end of the lease, so it is read again after each sleep.
        let Some(lease_end) = context.state().ownership.lease_end() else { return };
        sleep_until(lease_end).await;
    }
}
