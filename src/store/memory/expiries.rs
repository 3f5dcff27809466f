//! An index by which one shard of the memory store finds its expired records without reading any others.
//!
//! The shard adds an [`Expiry`] whenever a record gets a new time of expiry. Later it pops the due ones, and deletes
//! their records. There are two queues, because records behave differently before and after they get their response:
//!
//! * *Claimed* records have no response yet. They are few, and their expiry keeps moving while their request runs. So
//!   they are in a sorted queue, from which any expiry can be removed.
//! * *Completed* records have a response. They are many, and their expiry rarely changes. So they are in a heap, from
//!   which only the earliest expiry can be removed.
//!
//! If a completed record is deleted early or gets a new expiry, its old expiry stays in the heap, and is then *stale*.
//! The shard must therefore check that an expiry still matches its record before it deletes that record.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    time::Duration,
};

/// Nanoseconds since the store was created. The maximum, 584 years later, means never.
pub(super) type Moment = u64;

/// The capacity that an empty table or queue keeps, so that it does not allocate for each single record.
pub(super) const MIN_CAPACITY: usize = 28;

/// When the record with a given hash expires. `at` has to stay the first field, because the derived order sorts both
/// queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub(super) at: Moment,
    pub(super) hash: u64,
}

/// The expiries of a shard's records, earliest first.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// The expiries of records without a response, sorted.
    claimed: VecDeque<Expiry>,
    /// The expiries of completed records, including stale ones.
    completed: BinaryHeap<Reverse<Expiry>>,
    /// No record expires before this time, so most calls need not look at the queues. The time may be too early but
    /// never too late, so adding an expiry has to lower it, and removing one need not raise it.
    nothing_due_before: Moment,
}

impl Expiries {
    /// Adds the expiry of a record that has no response.
    pub(super) fn add_claimed(&mut self, expiry: Expiry) {
        let index = self.claimed.partition_point(|other| *other < expiry);
        self.claimed.insert(index, expiry);
        self.nothing_due_before = self.nothing_due_before.min(expiry.at);
    }

    /// Removes the expiry of a record that has no response, unless that expiry has already been taken out.
    pub(super) fn remove_claimed(&mut self, expiry: Expiry) {
        if let Ok(index) = self.claimed.binary_search(&expiry) {
            self.claimed.remove(index);
        }
    }

    /// Adds the expiry of a completed record.
    pub(super) fn add_completed(&mut self, expiry: Expiry) {
        self.completed.push(Reverse(expiry));
        self.nothing_due_before = self.nothing_due_before.min(expiry.at);
    }

    /// Returns the earliest expiry of a completed record. It may be stale.
    pub(super) fn first_completed(&self) -> Option<Expiry> {
        self.completed.peek().map(|Reverse(expiry)| *expiry)
    }

    /// Removes the expiry that [`first_completed`](Self::first_completed) returns.
    pub(super) fn remove_first_completed(&mut self) {
        self.completed.pop();
    }

    /// Takes out the earliest expiry of both queues, if it is due. It may be stale.
    pub(super) fn pop_due(&mut self, now: Moment) -> Option<Expiry> {
        if now < self.nothing_due_before {
            return None;
        }

        let first_claimed = self.claimed.front().copied();
        let first = match (first_claimed, self.first_completed()) {
            (Some(claimed), Some(completed)) => claimed.min(completed),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => {
                self.nothing_due_before = Moment::MAX;
                return None;
            }
        };
        if now < first.at {
            self.nothing_due_before = first.at;
            return None;
        }

        if first_claimed == Some(first) {
            self.claimed.pop_front();
        } else {
            self.completed.pop();
        }
        Some(first)
    }

    /// Returns whether the heap is worth rebuilding. Each of the shard's `records` needs only one expiry, so with more
    /// than twice as many, most are stale.
    pub(super) fn is_mostly_stale(&self, records: usize) -> bool {
        self.completed.len() > (2 * records).max(MIN_CAPACITY)
    }

    /// Replaces all expiries of completed records, to drop the stale ones.
    pub(super) fn rebuild_completed(&mut self, current: impl Iterator<Item = Expiry>) {
        self.completed = current.map(Reverse).collect();
    }

    /// Frees the memory of a queue that is mostly empty, but leaves it some room to grow.
    pub(super) fn shrink(&mut self) {
        // Below two fifths of its capacity, the heap shrinks to its length plus a quarter.
        let completed = self.completed.len();
        if self.completed.capacity() > (completed * 5 / 2).max(MIN_CAPACITY) {
            self.completed.shrink_to(completed * 5 / 4);
        }

        // Below a quarter of its capacity, the sorted queue shrinks to twice its length.
        let claimed = self.claimed.len();
        if self.claimed.capacity() > (claimed * 4).max(MIN_CAPACITY) {
            self.claimed.shrink_to(claimed * 2);
        }
    }
}

/// Returns the time `duration` after `moment`.
pub(super) fn after(moment: Moment, duration: Duration) -> Moment {
    moment.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(Moment::MAX))
}

/// Returns the time from `earlier` to `later`, or zero if they are in the other order.
pub(super) fn between(earlier: Moment, later: Moment) -> Duration {
    Duration::from_nanos(later.saturating_sub(earlier))
}
