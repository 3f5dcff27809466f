//! What a running request believes about its ownership of an idempotency key.
//!
//! A *run*, one execution of a handler, becomes the owner of its key's record with a *claim*. It stays the owner for as
//! long as it renews its *lease*. If the process is paused for too long, a retry may take the record over without the
//! run noticing. So the store alone decides who the owner is, and [`Ownership`] only holds what the run has last heard.
//!
//! The code that calls the store reports each reply here. Before the handler starts a *step*, a call to another
//! service, `run::steps` checks here that the lease is still valid. Nothing in this file calls the store.
//!
//! Two states change independently. [`LeaseStatus`] follows the store's replies, and [`RunStage`] follows the run:
//!
//! ```text
//! Running ──── the response is stored, or the run is interrupted ────> Ended
//!    └──── nothing has happened ────> Releasing ──── deleted ────────> Ended
//! ```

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
    /// Whether another run has owned the record in between. This stays set after the run has got the record back.
    had_other_owner: bool,
    /// What retries in this process wait on. The semaphore has no permits, and closing it wakes them.
    waiters: Option<Arc<Semaphore>>,
}

/// Where a run is between its claim and its final write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum RunStage {
    /// The work is running, or its response is being stored.
    Running,
    /// Nothing has happened under this claim, and the record is being deleted.
    Releasing,
    /// The run was interrupted and is giving its record up, or its last write is done.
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
    /// Extends the lease after the store has accepted a renewal. The term counts from `sent_at`, because the store
    /// cannot have started it any earlier.
    pub(in crate::run) fn set_lease_renewed(&mut self, sent_at: Instant) {
        // Saving a step renews the lease too, so two replies can arrive out of order. The later time counts.
        let renewed_at = match self.lease {
            LeaseStatus::RenewedAt(known) => known.max(sent_at),
            LeaseStatus::Unknown | LeaseStatus::TakenOver => sent_at,
        };
        self.lease = LeaseStatus::RenewedAt(renewed_at);
    }

    /// Invalidates the lease, because a renewal has found the record without this run's fencing token.
    ///
    /// This also replaces `TakenOver`, because the caller now tries to get the record back, and reports the result.
    pub(in crate::run) fn set_lease_unknown(&mut self) {
        self.lease = LeaseStatus::Unknown;
    }

    /// Invalidates the lease, because a write of the steps has found the record without this run's fencing token.
    pub(in crate::run) fn set_lease_unknown_unless_taken_over(&mut self) {
        if self.lease != LeaseStatus::TakenOver {
            self.lease = LeaseStatus::Unknown;
        }
    }

    /// Records that another run owns the record, and wakes the retries that wait for this one.
    pub(in crate::run) fn set_taken_over(&mut self) {
        self.lease = LeaseStatus::TakenOver;
        self.wake_waiters();
    }

    /// Records that this run is about to take its record back from another run.
    pub(in crate::run) fn set_had_other_owner(&mut self) {
        self.had_other_owner = true;
    }

    /// Continues under a new fencing token, after the write that has given it to the record and renewed the lease.
    pub(in crate::run) fn switch_token(&mut self, token: Token, sent_at: Instant) {
        self.claim.token = token;
        self.set_lease_renewed(sent_at);
    }

    /// Records that the run has asked the store to index its record for the background search for interrupted work.
    ///
    /// A claim with a `likely_retention` may have left the record out of that index. Clearing the field keeps the run
    /// from asking again.
    pub(in crate::run) fn set_scan_mark_sent(&mut self) {
        self.claim.likely_retention = None;
    }

    /// For a `Once` inside other work, sets whether that work has its own copy of the result. If not, the result is
    /// kept longer.
    pub(in crate::run) fn set_has_copy(&mut self, has_copy: bool) {
        self.claim.has_copy = has_copy;
    }

    /// Makes the run's last write tell the background search for interrupted work that this key's retries are blocked.
    /// The store has no column for that, so it is encoded in the record's lifetime.
    pub(in crate::run) fn mark_as_blocked(&mut self) {
        self.claim.lease.keep(Kept::Stuck(Stuck::Blocked));
    }
}

/// The end of the run.
impl Ownership {
    /// Moves the run to the stage in which it sends `final_write`.
    pub(in crate::run) fn enter_stage_for(&mut self, final_write: &FinalWrite) {
        match final_write {
            // The lease is renewed until the response is stored, so the stage stays. But the handler has responded, and
            // a streamed body may last for as long as its client listens, so the run no longer counts as slow.
            FinalWrite::Complete(_) => self.warn_slow_at = None,
            // Another run of the key may begin as soon as the store allows it.
            FinalWrite::Release => self.stage = RunStage::Releasing,
            FinalWrite::Abandon => self.set_ended(),
        }
    }

    /// Ends the run for good, and wakes the retries that wait for it.
    pub(super) fn finish(&mut self) {
        self.set_ended();
        self.wake_waiters();
    }

    /// Ends the renewals, and lets no further step start.
    fn set_ended(&mut self) {
        self.stage = RunStage::Ended;
        self.renew_at = None;
    }

    fn wake_waiters(&mut self) {
        if let Some(waiters) = self.waiters.take() {
            waiters.close();
        }
    }
}
