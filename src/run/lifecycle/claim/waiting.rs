//! Lets a request wait while another request with the same idempotency key is running.
//!
//! A client retries while its first request, the key's *owner*, is still being handled. The retry's *claim*, its atomic
//! try to get the key, then fails. Instead of a 409, the retry can wait, claim again, and get the owner's response.
//! Many retries of one request form a queue, in which only the first watches the owner.
//!
//! The end of this file has a second kind of wait, for a browser form that was submitted again with other values. That
//! is a different request, whose claims would be rejected at once. So it only reads the key's record, and joins no
//! queue.

use std::time::Duration;

use tokio::time::Instant;

use super::PendingClaim;
use crate::{
    reject::Rejection,
    response::StoredResponse,
    run::{
        lifecycle::run::Start,
        rules::{
            admission::{Conflict, Reply},
            policy::REPEATING_LEASE,
        },
        state::waiters::{Queued, Waiter},
    },
    store::{SelectorMark, State, StoreError, Token},
};

/// The result of [`PendingClaim::wait_for_other_work`]: what has become of a different request with the caller's key.
#[derive(Default)]
pub(crate) struct OtherWork {
    /// The state of that request's record, or `None` if the record is gone or now belongs to a duplicate of the caller.
    pub(crate) state: Option<State>,
    /// Whether the caller has waited for that request.
    pub(crate) was_in_flight: bool,
    /// Whether that request differs in a *selector*: a header such as `X-Tenant-Id`, `Content-Range` or `Dry-Run`.
    pub(crate) has_other_selectors: bool,
}

impl PendingClaim {
    /// Returns how long the caller may wait for other runs in total, after its first conflict.
    pub(super) fn max_wait(&self, conflict: &Conflict) -> Duration {
        let policy = &self.coordinator.policy;
        let configured = policy.wait.unwrap_or_default();
        let Conflict::InFlight(owner) = conflict else { return configured };
        if !policy.waits_for_lease || self.is_running_locally(*owner) {
            return configured;
        }

        // The owner is in another process, which may have died. That only shows when its lease expires, so the caller
        // waits for the rest of the lease. The cap is the longest default lease, plus the second that `retry_after`
        // adds.
        let max_wait_for_lease = REPEATING_LEASE + Duration::from_secs(1);
        configured.max(self.retry_after().min(max_wait_for_lease))
    }

    fn is_running_locally(&self, token: Token) -> bool {
        self.coordinator.active_runs.find(&self.id, token).is_some_and(|run| run.is_running())
    }

    /// Counts the caller as waiting. Returns `false` if its time is up, or if too many callers are waiting.
    pub(super) fn try_begin_waiting(&mut self, waiter: &mut Waiter, deadline: Instant) -> bool {
        // A waiting caller owns nothing. So it does not count as running, and may be dropped if its client disconnects.
        self.ensure_run_guard().pause();
        self.must_finish.clear();

        Instant::now() < deadline && waiter.try_enter(&self.coordinator.waiters, self.coordinator.policy.max_waiters)
    }

    /// Waits until it is worth claiming again. Returns the stored response if a retry ahead in the queue has found it.
    pub(super) async fn wait_for_owner(
        &self,
        waiter: &mut Waiter,
        owner: Token,
        deadline: Instant,
    ) -> Option<StoredResponse> {
        // The retries in a queue share the response that one of them finds. So the queue's key has the request's hash
        // and that of headers such as `X-Tenant-Id`. Otherwise one tenant could get the response for another.
        let selectors = self.claim.token.selector_mark().map(SelectorMark::encode).unwrap_or_default();
        let queue_key = (self.id.clone(), self.claim.fingerprint.with_input(&selectors));

        match waiter.queue_up(&self.coordinator.waiters, queue_key, deadline).await {
            Queued::First => {}
            Queued::ClaimAgain => return None,
            Queued::Replay(response) => return Some(response),
        }
        self.coordinator.wait_for_owner(&self.id, owner, deadline).await;
        None
    }

    /// Leaves the queue, and tells the retries behind the caller what it has found.
    pub(super) fn leave_queue(&self, waiter: &mut Waiter, start: &Start) {
        match start {
            Start::Reply(Reply::Stored(response)) => waiter.leave_with_response(response),
            Start::Reply(Reply::Rejected(rejection, _)) if self.is_due_to_record(rejection) => {
                waiter.leave_with_rejection();
            }
            _ => waiter.leave(),
        }
    }

    /// Returns whether the record itself causes a rejection, so that each duplicate of the request would get it too.
    fn is_due_to_record(&self, rejection: &Rejection) -> bool {
        self.is_rejection_temporary
            || matches!(
                rejection,
                Rejection::Mismatch
                    | Rejection::NotReplayable { .. }
                    | Rejection::OutcomeUnknown
                    | Rejection::RecordDamaged
            )
    }

    /// Waits for as long as a retry would, while a different request is running under the caller's key.
    pub(crate) async fn wait_for_other_work(&mut self) -> Result<OtherWork, StoreError> {
        // The caller owns nothing, so it may be dropped if its client disconnects.
        self.must_finish.clear();

        // A graceful shutdown still has to wait for the caller, because it may yet run.
        let coordinator = &self.coordinator;
        let mut run_guard = coordinator.active_runs.enter();
        run_guard.pause();

        let mut waiter = Waiter::default();
        let mut was_in_flight = false;
        let deadline = Instant::now() + coordinator.policy.wait.unwrap_or_default();
        loop {
            let record = coordinator.current_record(&self.id).await?;
            let Some(other) = record.filter(|record| !self.claim.is_same_work(record)) else {
                return Ok(OtherWork { was_in_flight, ..OtherWork::default() });
            };

            let keeps_waiting = matches!(other.state, State::InFlight { .. })
                && Instant::now() < deadline
                && waiter.try_enter(&coordinator.waiters, coordinator.policy.max_waiters);
            if !keeps_waiting {
                let has_other_selectors = self.claim.token.selector_difference(other.token).is_some();
                return Ok(OtherWork { state: Some(other.state), was_in_flight, has_other_selectors });
            }

            was_in_flight = true;
            coordinator.wait_for_owner(&self.id, other.token, deadline).await;
        }
    }
}
