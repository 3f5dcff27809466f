//! [`Finding`], what the background scan remembers about the record of one crashed request.
//!
//! The scan learns about such a record in two ways:
//!
//! 1. It pages through *listings* of the store, again and again. Each time through is a [`Pass`]. A listing gives a
//!    cheap [`Summary`] without the request's steps. That only suggests how urgent the record is, and so chooses the
//!    queue ([`Lane`]) in which it waits.
//! 2. The *examiner* takes it from that queue, reads the whole record, and sets its [`Status`]. It does so again in
//!    every *round*, about once a minute.
//!
//! The summary can be hours old. So times are corrected by `listed_at`, and [`Finding::is_summary_current`] tells
//! whether the request has been retried since.
//!
//! A record has *work* if its request has called another service (a *step*) or committed a transaction (a *commit*). A
//! *recovery* is a call of the user's function that finishes such work. Two unrelated marks appear below:
//!
//! * The *scan mark* puts a record into a SQL store's fast listing, [`Listing::Marked`].
//! * The *stuck mark* says why no recovery can finish the record.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    duties::Registration,
    lanes::{Lane, Lanes},
    queue::Ticket,
    walk::{Listing, Pass},
};
use crate::store::{
    Record, Summary, Token,
    lifetime::{Kept, Stuck, expiry_without_work},
};

/// How much the times in two listings of the same record may differ, although the record has not changed.
const LISTING_TOLERANCE: Duration = Duration::from_secs(5);

/// The record of a crashed request that a listing has shown.
pub(super) struct Finding {
    /// What the latest listing has shown of the record.
    pub(super) summary: Summary,
    /// When the store returned `summary`.
    listed_at: Instant,
    /// The latest pass that has shown the record. If a later pass over that listing omits it, the record may be gone.
    last_seen_in: Pass,
    /// The record's age at `listed_at`. If the store does not know ages, this is the highest lower bound so far.
    age_when_listed: Duration,
    /// When a listing first showed the record.
    pub(super) found_at: Instant,

    pub(super) status: Status,
    /// The lane in which the record waits to be examined, or `None` if it is not queued.
    ///
    /// Entries are never removed from the middle of a lane. `Findings::dequeue` skips those that disagree with this
    /// field.
    pub(super) lane: Option<Lane>,

    /// The latest recovery that this scan has scheduled for the record. Dropping the ticket cancels it.
    pub(super) ticket: Option<Ticket>,
    /// Tells the other scans of this process that this one has the record's recovery function.
    pub(super) duty: Option<Registration>,
    /// Whether a recovery has failed, or could not start in time. The record is overdue from then on.
    pub(super) has_missed_recovery: bool,

    /// The stuck mark that this scan has written to the record, which `summary` may not show yet.
    pub(super) written_mark: Option<StuckMark>,
    pub(super) last_stuck_warning: Option<StuckWarning>,
}

/// What the scan concluded when it last examined a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The record has not been read yet, or its run may be alive.
    Undecided,
    /// The record is completed or gone, or has no work to finish and blocks no retry.
    NothingToDo,
    /// A handler that may run only once was interrupted, so its retries are rejected. `token` identifies that run.
    Blocked { token: Token, read_at: Instant },
    /// The record has no work to finish, but `OnAbandoned::Refuse` or `ask` blocks its retries.
    Refused { is_stuck: bool },
    /// The record has a step or a commit that may have had a side effect.
    PartiallyCompleted(UnfinishedWork),
    /// The record cannot be read, so it may have steps. Only a listing can tell whether it is still abandoned.
    Unreadable { is_overdue: bool },
}

/// How urgently a partially completed record needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnfinishedWork {
    /// Whether a retry or a recovery should have finished the work by now.
    pub(super) is_overdue: bool,
    /// Whether no recovery can finish the work.
    pub(super) is_stuck: bool,
    /// Whether the work has steps, and not only commits.
    pub(super) has_steps: bool,
}

/// The reason for which a record was marked as stuck, and the fencing token that it had then.
#[derive(Clone, Copy)]
pub(super) struct StuckMark {
    pub(super) token: Token,
    pub(super) reason: Stuck,
}

/// Why and when a key was logged as stuck.
#[derive(Clone, Copy)]
pub(super) struct StuckWarning {
    pub(super) reason: Stuck,
    pub(super) logged_at: Instant,
}

/// How a record's summary differs from the one in the previous listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// The record has another attempt number, so a run has claimed it.
    Attempt,
    /// The record is due for deletion, or expires later than before. A later expiry means that the key has run again.
    Expiry,
}

/// What the listings show.
impl Finding {
    /// Creates the finding for a record that this pass has just shown for the first time.
    pub(super) fn new(summary: Summary, pass: Pass) -> Self {
        let now = Instant::now();
        let age = summary.known_age().unwrap_or_default();
        Self {
            summary,
            listed_at: now,
            last_seen_in: pass,
            age_when_listed: age,
            found_at: now,
            status: Status::Undecided,
            lane: None,
            ticket: None,
            duty: None,
            has_missed_recovery: false,
            written_mark: None,
            last_stuck_warning: None,
        }
    }

    /// Replaces the summary with the one that this pass has just shown, and returns how the two differ.
    pub(super) fn update(&mut self, summary: Summary, pass: Pass) -> Change {
        let now = Instant::now();
        let change = self.change_in(&summary);

        let listed_age = summary.known_age().unwrap_or_default();
        // If the store does not know ages, `known_age` is only a lower bound, which a retry resets. The higher one
        // stays.
        self.age_when_listed = if summary.age.is_some() { listed_age } else { listed_age.max(self.age()) };
        self.summary = summary;
        self.listed_at = now;

        // The fast listing shows soonest that a record is gone. So once it has shown the record, a slower listing does
        // not replace it here. The exception is a new attempt, after which the record may no longer be marked.
        if pass.listing == Listing::Marked || change == Change::Attempt || !self.has_scan_mark() {
            self.last_seen_in = pass;
        }
        change
    }

    fn change_in(&self, new_summary: &Summary) -> Change {
        if new_summary.attempt != self.summary.attempt {
            return Change::Attempt;
        }

        // A key that was removed and has crashed again can have the same attempt number. Only its later expiry shows
        // that.
        let expires_in = expiry_without_work(new_summary);
        let expected_at_most = self.expiry_without_work().saturating_add(LISTING_TOLERANCE);
        let never_expires = expires_in == Duration::MAX;
        let expires_later = !never_expires && expires_in > expected_at_most;
        if expires_in.is_zero() || expires_later { Change::Expiry } else { Change::None }
    }

    /// Returns whether an earlier pass over the same listing has shown the record, but this pass has not.
    pub(super) fn is_missing_from(&self, pass: Pass) -> bool {
        self.last_seen_in.listing == pass.listing && self.last_seen_in.number < pass.number
    }

    /// Returns whether a SQL store is known to have marked the record for the scan.
    pub(super) fn has_scan_mark(&self) -> bool {
        self.last_seen_in.listing == Listing::Marked
    }

    /// Returns whether the summary shows the same attempt as `record`. Otherwise a later attempt has replaced the
    /// lifetime and the stuck mark that the summary shows.
    pub(super) fn is_summary_current(&self, record: &Record) -> bool {
        self.summary.attempt == record.attempt
    }

    /// Returns the reason for which the record is marked as stuck, as far as this scan knows.
    pub(super) fn stuck_mark(&self, record: &Record) -> Option<Stuck> {
        let written = self.written_mark.filter(|mark| mark.token == record.token).map(|mark| mark.reason);
        // A mark is only ever replaced by a greater `Stuck`, so the greater of the two is the newer one. `None` is the
        // least.
        if self.is_summary_current(record) { written.max(self.summary.stuck) } else { written }
    }

    /// Returns a lower bound for the record's age.
    pub(super) fn age(&self) -> Duration {
        self.age_when_listed.saturating_add(self.listed_at.elapsed())
    }

    /// Returns the time until the store lets the record expire.
    pub(super) fn time_until_expiry(&self) -> Duration {
        self.summary.expires_in.saturating_sub(self.listed_at.elapsed())
    }

    /// Returns the time until the record expires or the scan deletes it, if it has no work to finish.
    pub(super) fn expiry_without_work(&self) -> Duration {
        expiry_without_work(&self.summary).saturating_sub(self.listed_at.elapsed())
    }
}

/// When the record is examined.
impl Finding {
    /// Queues the record in this lane, unless it already waits in the same or a more urgent one.
    pub(super) fn enqueue(&mut self, lane: Lane, lanes: &mut Lanes) {
        if self.lane.is_none_or(|current| lane.is_more_urgent_than(current)) {
            self.lane = Some(lane);
            lanes.push(lane, &self.summary);
        }
    }

    /// Returns the lane for a record that is new or has changed, and of which only the summary is known.
    pub(super) fn lane_by_summary(&self) -> Lane {
        // A summary has no steps, but the record's lifetime is a hint.
        let may_have_work = match Kept::of(&self.summary) {
            Kept::UntilFinished | Kept::ForLongRetention => true,
            // `OnAbandoned::Refuse` and `ask` give this lifetime to every record, with or without steps.
            Kept::ForEver => self.summary.steps_len.is_some_and(|length| length > 0),
            Kept::For(_) | Kept::WithoutWork(_) | Kept::Stuck(_) => false,
        };
        if may_have_work { Lane::Recoverable } else { Lane::Unread }
    }

    /// Returns the lane in which a round examines the record again.
    pub(super) fn lane_in_round(&self) -> Lane {
        let may_be_recoverable = match self.status {
            Status::PartiallyCompleted(work) => !work.is_stuck,
            Status::Undecided => self.lane_by_summary() == Lane::Recoverable,
            Status::NothingToDo | Status::Blocked { .. } | Status::Refused { .. } | Status::Unreadable { .. } => false,
        };
        // A record whose recovery is scheduled gives way to those that still need to be read to get theirs.
        let is_scheduled = self.ticket.as_ref().is_some_and(|ticket| !ticket.has_ended());
        if may_be_recoverable && !is_scheduled { Lane::Recoverable } else { Lane::Waiting }
    }

    /// Returns whether this is the key of an interrupted handler that may run only once. Refused keys do not count.
    pub(super) fn is_blocked(&self) -> bool {
        matches!(self.status, Status::Blocked { .. })
    }

    /// Returns when the record of a blocked key was last read, or `None` if the key is not blocked.
    pub(super) fn blocked_key_read_at(&self) -> Option<Instant> {
        let Status::Blocked { read_at, .. } = self.status else { return None };
        Some(read_at)
    }
}
