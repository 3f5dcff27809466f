//! Starts a run after the store has made a request the owner of its idempotency key.
//!
//! The store's reply is not quite enough. It may have been so slow that the ownership, a time-limited *lease*, has
//! already expired. Or the store may have forgotten an earlier owner that is still running in this process. In both
//! cases the handler would run twice at once, so this module checks for them first.

use std::sync::Arc;

use tokio::time::Instant;

use super::{ClaimOutcome, PendingClaim};
use crate::{
    observe,
    reject::Rejection,
    run::{
        lifecycle::{
            leases,
            run::{Run, Start},
        },
        record::reclaim::reclaim_while_running,
        rules::{
            admission::Conflict,
            final_write::{FinalWrite, WorkReport},
        },
        state::{
            active_runs::Registered,
            context::{ClaimStatus, RunContext},
            engine::renewal_interval,
        },
    },
    store::Fenced,
};

impl PendingClaim {
    /// Turns a successful claim, which was sent at `lease_start`, into a run whose lease is renewed from now on.
    pub(super) async fn begin_run(&mut self, mut lease_start: Instant) -> ClaimOutcome {
        // If the store's reply was slow, the lease may have expired on the way, and a retry may already be running the
        // work. Only a renewal can rule that out.
        if lease_start.elapsed() >= renewal_interval(self.claim.lease.term) {
            lease_start = match Box::pin(self.coordinator.confirm_lease(&self.id, self.claim.token)).await {
                Ok(Some(renewed_at)) => renewed_at,
                Ok(None) => return ClaimOutcome::Conflict(Conflict::OwnerChanged),
                Err(error) => return ClaimOutcome::Decided(self.handle_store_error(error)),
            };
        }

        // `replaces` permits a claim to take the record from that earlier owner. The run keeps a copy of this claim,
        // and sends it again if it loses its record. That permission would be outdated by then, so it is removed.
        let replaced = self.claim.replaces.take();
        let context = self.new_context(ClaimStatus::Confirmed { lease_start, replaced });
        match self.ensure_run_guard().register(&context) {
            Registered::Added => {}
            Registered::NeedsRenewer(stop_signal) => Box::pin(leases::start(&self.coordinator, stop_signal)).await,
            Registered::AlreadyRunning(live_run) => {
                return ClaimOutcome::Conflict(Box::pin(self.return_record_to(live_run)).await);
            }
        }
        observe::claimed(&self.coordinator.warnings, &self.id, self.attempt.get());

        // The number of concurrent runs may be limited. A run above the limit gives its key up again at once.
        let has_permit = self.try_acquire_permit();
        let mut run = Run { context, run_guard: self.run_guard.take(), transaction: None };
        if !has_permit {
            let _ = Box::pin(async move { run.end(WorkReport::nothing_done()).await }).await;
            return ClaimOutcome::reply(Rejection::TooManyRuns.into());
        }
        ClaimOutcome::Decided(Start::Run(run))
    }

    /// Undoes a claim that has succeeded although `live_run` is still running the same key in this process.
    ///
    /// The store has lost the record of `live_run`, or that record has expired while the process was paused. This ends
    /// the new lease, and lets `live_run` claim the record back. Errors are ignored, because its next renewal tries
    /// again.
    async fn return_record_to(&self, live_run: Arc<RunContext>) -> Conflict {
        let abandoned = self.coordinator.write(&self.id, &self.claim, &FinalWrite::Abandon, None).await;
        if let Ok(Fenced::Applied) = abandoned {
            // If this claim has created the record, no other run has worked on it, so the live run may simply replace
            // the claim. Otherwise the live run first has to check what the runs in between have done.
            let unused_claim = self.attempt.is_first().then_some(self.claim.token);
            let _ = reclaim_while_running(&live_run, unused_claim).await;
        }
        Conflict::InFlight(live_run.token())
    }
}
