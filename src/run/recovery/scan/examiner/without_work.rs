//! What the background scan does with a crashed request that has left nothing to finish.
//!
//! Such a record *has no work*: it shows no call to another service and no committed transaction. The scan has two
//! jobs:
//!
//! * **Delete it when its time is over.** A record is created before anyone knows whether its request will have work. A
//!   record with work must not expire, so the store usually gets no real expiry, and the scan has to delete the others.
//! * **Report it if its key is blocked.** By default a handler runs at most once, because it may have side effects that
//!   this crate cannot see. After a crash, all retries are then rejected, and an operator should know.
//!
//! The scan keeps what it knows of a record in a [`Finding`]. The finding's `summary` comes from a listing, and says
//! how long the record is [`Kept`]. It is outdated if a retry has run since, which `is_summary_current` checks.

use std::time::Duration;

use tokio::time::Instant;

use super::Examiner;
use crate::{
    observe::Event,
    run::{
        admin::settle::Settled,
        recovery::scan::{
            abandoned::AbandonedRecord,
            finding::{Finding, Status},
        },
        rules::admission::Block,
        state::coordinator::Coordinator,
    },
    store::{
        Record,
        lifetime::{Kept, LATE_RETRIES},
        scan::Marks,
    },
};

impl Examiner {
    /// Deletes a record without work if its time is over, and otherwise reports its key if that is blocked.
    pub(super) async fn examine_without_work(
        &self,
        coordinator: &Coordinator,
        finding: &Finding,
        abandoned: &AbandonedRecord,
    ) -> Status {
        let AbandonedRecord { id, record, abandoned_for, .. } = abandoned;

        let time_left = self.time_to_keep(finding, record).map(|time| time.saturating_sub(*abandoned_for));
        if time_left == Some(Duration::ZERO) {
            let released = coordinator.release(id, record).await;
            if let Ok(Settled::Done) = released {
                return Status::NothingToDo;
            }
        }

        // A receipt is the row that a transaction of the request has left. It lifts the block of a handler that
        // otherwise runs at most once.
        if abandoned.has_receipts {
            return Status::NothingToDo;
        }
        match self.targets.block_of(record, *abandoned_for) {
            None => Status::NothingToDo,
            // The handler may only have lost its connection to the store, and may still store its response.
            Some(Block::MayBeAlive) => Status::Undecided,
            Some(Block::Final) => {
                // The token identifies the crashed run, so each crash is logged once.
                let is_reported = matches!(finding.status, Status::Blocked { token, .. } if token == record.token);
                if !is_reported {
                    let expires_in = time_left.unwrap_or_else(|| finding.expiry_without_work());
                    coordinator.warnings.emit(&Event::KeyBlocked(id, expires_in));
                    self.ensure_scan_mark(coordinator, finding, abandoned).await;
                }
                Status::Blocked { token: record.token, read_at: Instant::now() }
            }
        }
    }

    /// Returns how long a record without work is kept after it was abandoned, or `None` if the scan must not delete it.
    fn time_to_keep(&self, finding: &Finding, record: &Record) -> Option<Duration> {
        if !finding.is_summary_current(record) {
            return None;
        }
        match Kept::of(&finding.summary) {
            Kept::UntilFinished => {
                // This value does not say which retention the record's layer has, so the longest one is used. It is
                // stored as 100 years, by which a custom store may also mean "forever". So if no layer lets its
                // abandoned keys expire, the record stays.
                let retention = self.targets.longest_expiring_retention()?;
                Some(retention.max(LATE_RETRIES))
            }
            kept => kept.without_work(),
        }
    }

    /// Makes sure that the store's index for the scan includes this record, so that instances that start later find it.
    ///
    /// PostgreSQL usually sets that mark only when a run first renews its hold on the record. A run that has crashed
    /// before that has no mark, and this scan has found it in another way.
    async fn ensure_scan_mark(&self, coordinator: &Coordinator, finding: &Finding, abandoned: &AbandonedRecord) {
        let may_lack_mark = self.marks == Marks::AtRenewal && !finding.has_scan_mark();
        if !may_lack_mark || !finding.is_summary_current(&abandoned.record) {
            return;
        }

        // The store marks a record when its lifetime is written, even if that lifetime stays the same.
        if let kept @ Kept::WithoutWork(_) = Kept::of(&finding.summary) {
            let _ = abandoned.set_lifetime(coordinator, kept).await;
        }
    }
}
