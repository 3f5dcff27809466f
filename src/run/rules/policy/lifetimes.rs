//! How long the store keeps the record of an interrupted run.
//!
//! A handler charges a card, and its process dies. Its *lease* on the key expires, which leaves the record *abandoned*.
//! That record is the only trace of the charge. Once it is deleted, a retry runs as a new request. So the record has to
//! outlive the retries. If it has *steps*, which are the saved calls of partially completed work, it may have to stay
//! until that work is finished.
//!
//! A crashed process cannot extend a lifetime, so each claim of a key sets the lifetime in advance.

use std::time::Duration;

use super::{Policy, Scanning};
use crate::store::lifetime::{Kept, LATE_RETRIES};

/// The minimum number of lease terms for which an abandoned record is kept. Keep this above `SILENT_RUN_GRACE_LEASES`
/// in `admission.rs`.
const MIN_ABANDONED_LEASES: u32 = 10;

/// The minimum time for which an abandoned record is kept.
const MIN_ABANDONED_RETENTION: Duration = Duration::from_secs(60);

impl Policy {
    /// Returns the lifetime that a claim sets, in case its run is interrupted.
    ///
    /// It has to allow for partially completed work from the start. A handler's transaction can commit without updating
    /// the record, and the process can die just after that.
    pub(in crate::run) fn kept(&self) -> Kept {
        if self.scan == Scanning::Off {
            // No background scan would ever delete the record, so it gets the lifetime of a record without steps.
            self.kept_without_steps()
        } else if self.retries.is_at_most_once() {
            // The scan deletes the record after this time, unless it finds work to finish.
            Kept::WithoutWork(self.blocks_for())
        } else {
            // `Kept` is ordered from shortest to longest, so this keeps the record at least until its work is finished.
            self.kept_without_steps().max(Kept::UntilFinished)
        }
    }

    /// Returns how long an abandoned record is kept if it is known to have no steps. It stays forever if an operator or
    /// the user's callback has to decide about it.
    pub(in crate::run) fn kept_without_steps(&self) -> Kept {
        if self.retries.needs_settling() { Kept::ForEver } else { Kept::retained(self.abandoned_retention()) }
    }

    /// Returns how long after its lease an interrupted run blocks its key, if the layer runs a request at most once.
    pub(in crate::run) fn blocks_for(&self) -> Duration {
        let retention = self.abandoned_retention();
        if self.scan == Scanning::Off { retention } else { retention.max(LATE_RETRIES) }
    }

    /// Returns the user's retention, raised to the minimum for an abandoned record.
    ///
    /// That minimum is several leases, because a run that cannot reach the store to renew its lease may still be
    /// working.
    pub(in crate::run) fn abandoned_retention(&self) -> Duration {
        self.retention.max(MIN_ABANDONED_LEASES * self.lease).max(MIN_ABANDONED_RETENTION)
    }
}
