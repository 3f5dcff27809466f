//! A run's hold on its record: its claim, its [lease](../../../ARCHITECTURE.md#glossary), and its stage.
//!
//! The store alone decides who owns a record, so [`Ownership`] only says what the run has last heard. It is part of the
//! run's locked state. The lease renewals and the writes of steps report the store's replies here, and a step checks
//! here whether it may still start.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Semaphore, time::Instant};

use super::engine::renewal_interval;
use crate::{
    run::rules::final_write::FinalWrite,
    store::{
        Claim, Token,
        lifetime::{Kept, Stuck},
    },
};

/// After how many lease terms a run is logged as slow.
const SLOW_RUN_LEASES: u32 = 4;

/// The time before which no run is logged as slow, however short its lease is.
const MIN_SLOW_RUN_TIME: Duration = Duration::from_secs(60);

/// What a run knows about its own claim.
pub(in crate::run) struct Ownership {
    /// The claim, with the fencing token that every write carries.
    claim: Claim,
    stage: RunStage,
    lease: LeaseStatus,
    /// When the next renewal is due, or `None` while none is scheduled.
    renew_at: Option<Instant>,
    /// When to log that the run is slow, or `None` if that warning is no longer due.
    warn_slow_at: Option<Instant>,
    had_other_owner: bool,
    /// What retries in this process wait on. The semaphore has no permits, and closing it wakes them.
    waiters: Option<Arc<Semaphore>>,
}

/// Where a run is between its claim and its final write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum RunStage {
    /// The work is running, or its response is being stored.
    Running,
    /// Nothing has happened under this claim, and the key is being released.
    Releasing,
    /// The record is being abandoned, or the final write is done.
    Ended,
}

/// What a run has last heard from the store about its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseStatus {
    /// The store has accepted a claim or a renewal that was sent at this time.
    RenewedAt(Instant),
    /// The record may no longer have the run's fencing token.
    Unknown,
    /// Another run owns the record, so retries gain nothing by waiting for this one.
    TakenOver,
}

impl Ownership {
    /// Starts the ownership of a claim that the store has confirmed.
    pub(super) fn new(claim: Claim, lease_start: Instant) -> Self {
        let term = claim.lease.term;
        let slow_after = (term * SLOW_RUN_LEASES).max(MIN_SLOW_RUN_TIME);
        Self {
            claim,
            stage: RunStage::Running,
            lease: LeaseStatus::RenewedAt(lease_start),
            renew_at: Some(lease_start + renewal_interval(term)),
            warn_slow_at: Some(lease_start + slow_after),
            had_other_owner: false,
            waiters: None,
        }
    }

    /// Describes a claim that has failed, and whose record is released in case it was written anyway.
    pub(super) fn of_failed_claim(claim: Claim) -> Self {
        Self {
            claim,
            stage: RunStage::Releasing,
            lease: LeaseStatus::Unknown,
            renew_at: None,
            warn_slow_at: None,
            had_other_owner: false,
            waiters: None,
        }
    }

    pub(in crate::run) fn claim(&self) -> &Claim {
        &self.claim
    }

    pub(in crate::run) fn stage(&self) -> RunStage {
        self.stage
    }

    /// Returns whether the work is running, or its response is being stored.
    pub(in crate::run) fn is_running(&self) -> bool {
        self.stage == RunStage::Running
    }

    /// Returns whether this run has lost its record to another run, and has set out to reclaim it. The other run may
    /// have had side effects.
    pub(in crate::run) fn had_other_owner(&self) -> bool {
        self.had_other_owner
    }

    /// Returns whether the lease is valid, as far as this process knows.
    pub(in crate::run) fn has_lease(&self) -> bool {
        self.lease_end().is_some()
    }

    /// Returns when the lease expires unless it is renewed, or `None` if it is not known to be valid.
    pub(in crate::run) fn lease_end(&self) -> Option<Instant> {
        let LeaseStatus::RenewedAt(renewed_at) = self.lease else { return None };
        let end = renewed_at + self.claim.lease.term;
        (Instant::now() < end).then_some(end)
    }

    /// Returns a future that resolves when this run ends or loses its record, or `None` if that has already happened.
    pub(super) fn subscribe_to_end(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        if self.stage == RunStage::Ended || self.lease == LeaseStatus::TakenOver {
            return None;
        }

        let waiters = Arc::clone(self.waiters.get_or_insert_with(|| Arc::new(Semaphore::new(0))));
        Some(async move {
            // There are no permits, so this returns when the semaphore is closed.
            let _ = waiters.acquire().await;
        })
    }
}

/// The schedule of the lease renewals.
impl Ownership {
    /// Returns when the next renewal is due, if one is scheduled.
    pub(super) fn next_renewal(&self) -> Option<Instant> {
        self.renew_at
    }

    /// Returns whether a renewal is due. If so, no other one is due until the caller schedules it.
    pub(super) fn take_due_renewal(&mut self, now: Instant) -> bool {
        self.renew_at.take_if(|renew_at| *renew_at <= now).is_some()
    }

    /// Schedules the next renewal, unless the run has ended in the meantime. `None` ends the renewals.
    pub(in crate::run) fn schedule_renewal(&mut self, renew_at: Option<Instant>) {
        self.renew_at = if self.stage == RunStage::Ended { None } else { renew_at };
    }

    /// Returns whether the run has to be logged as slow now. That happens at most once.
    pub(in crate::run) fn take_slow_warning(&mut self) -> bool {
        self.warn_slow_at.take_if(|warn_at| *warn_at <= Instant::now()).is_some()
    }
}

/// What happens to the record while the work runs.
impl Ownership {
    /// Notes that the store has accepted a write that renews the lease.
    pub(in crate::run) fn note_renewed(&mut self, sent_at: Instant) {
        // A renewal and a write of the steps can overtake each other.
        let renewed_at = match self.lease {
            LeaseStatus::RenewedAt(known) => known.max(sent_at),
            LeaseStatus::Unknown | LeaseStatus::TakenOver => sent_at,
        };
        self.lease = LeaseStatus::RenewedAt(renewed_at);
    }

    /// Notes that a renewal has found the record without this run's fencing token. The run now tries to reclaim it.
    pub(in crate::run) fn note_renewal_lost(&mut self) {
        self.lease = LeaseStatus::Unknown;
    }

    /// Notes that a write of the steps has found the record without this run's fencing token.
    pub(in crate::run) fn note_write_lost(&mut self) {
        if self.lease != LeaseStatus::TakenOver {
            self.lease = LeaseStatus::Unknown;
        }
    }

    /// Notes that another run owns the record, and wakes the retries that wait for this one.
    pub(in crate::run) fn note_taken_over(&mut self) {
        self.lease = LeaseStatus::TakenOver;
        self.wake_waiters();
    }

    /// Notes that this run is about to reclaim its record from another run.
    pub(in crate::run) fn note_other_owner(&mut self) {
        self.had_other_owner = true;
    }

    /// Notes that the record has a new fencing token, after a write that has also renewed the lease.
    pub(in crate::run) fn note_token_replaced(&mut self, token: Token, sent_at: Instant) {
        self.claim.token = token;
        self.note_renewed(sent_at);
    }

    /// Notes that the run has tried to mark its record for the recovery scan, so no later commit waits for that.
    pub(in crate::run) fn note_scan_mark_sent(&mut self) {
        self.claim.likely_retention = None;
    }

    /// Says whether the enclosing work has a copy of this nested run's result. If not, the result is kept longer.
    pub(in crate::run) fn set_has_copy(&mut self, has_copy: bool) {
        self.claim.has_copy = has_copy;
    }

    /// Makes the final write show the recovery scan that the key is blocked.
    pub(in crate::run) fn mark_as_blocked(&mut self) {
        self.claim.lease.keep(Kept::Stuck(Stuck::Blocked));
    }
}

/// The end of the run.
impl Ownership {
    /// Moves the run to the stage in which it sends `final_write`.
    pub(in crate::run) fn prepare_for(&mut self, final_write: &FinalWrite) {
        match final_write {
            // A stream may last for as long as its client listens, which does not make the run slow.
            FinalWrite::Complete(_) => self.warn_slow_at = None,
            // Another run of the key may begin as soon as the store allows it.
            FinalWrite::Release => self.stage = RunStage::Releasing,
            FinalWrite::Abandon => self.stop(),
        }
    }

    /// Ends the run for good, and wakes the retries that wait for it.
    pub(super) fn finish(&mut self) {
        self.stop();
        self.wake_waiters();
    }

    /// Ends the renewals, and lets no further step start.
    fn stop(&mut self) {
        self.stage = RunStage::Ended;
        self.renew_at = None;
    }

    fn wake_waiters(&mut self) {
        if let Some(waiters) = self.waiters.take() {
            waiters.close();
        }
    }
}
