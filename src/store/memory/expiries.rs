//! The queues in which a shard of the memory store keeps the expiry times of its records.
//!
//! A [`Shard`](super::Shard) adds an [`Expiry`] whenever a record gets a new expiry time, and takes the due ones out to
//! remove their records. It thus finds its expired records without reading any others.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
};

/// Nanoseconds since the store was created. The maximum, 584 years later, means never.
pub(super) type Moment = u64;

/// The capacity that an empty table or queue keeps, so that it does not allocate for each single record.
pub(super) const MIN_CAPACITY: usize = 28;

/// When the record with a given hash expires. Expiries are ordered by their time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub(super) at: Moment,
    pub(super) hash: u64,
}

/// The expiries of a shard's records, earliest first.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// The expiries of records without a response, sorted. There are few, and a renewal moves one to the end.
    claimed: VecDeque<Expiry>,
    /// The expiries of completed records. A heap suffices, because they are removed only from the top.
    ///
    /// An expiry becomes *stale* if its record is forgotten, amended or replaced by a new claim. It stays in the heap,
    /// so the shard has to check that an expiry still matches its record.
    completed: BinaryHeap<Reverse<Expiry>>,
    /// No record expires before this time, so most calls need not look at the queues.
    quiet_until: Moment,
}

impl Expiries {
    /// Adds the expiry of a record that has no response.
    pub(super) fn add_claimed(&mut self, expiry: Expiry) {
        let index = self.claimed.partition_point(|other| *other < expiry);
        self.claimed.insert(index, expiry);
        self.quiet_until = self.quiet_until.min(expiry.at);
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
        self.quiet_until = self.quiet_until.min(expiry.at);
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
        if now < self.quiet_until {
            return None;
        }

        let first_claimed = self.claimed.front().copied();
        let first = match (first_claimed, self.first_completed()) {
            (Some(claimed), Some(completed)) => claimed.min(completed),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => {
                self.quiet_until = Moment::MAX;
                return None;
            }
        };
        if now < first.at {
            self.quiet_until = first.at;
            return None;
        }

        if first_claimed == Some(first) {
            self.claimed.pop_front();
        } else {
            self.completed.pop();
        }
        Some(first)
    }

    /// Returns whether most expiries of completed records must be stale, given the shard's number of records.
    pub(super) fn is_mostly_stale(&self, records: usize) -> bool {
        self.completed.len() > (2 * records).max(MIN_CAPACITY)
    }

    /// Replaces all expiries of completed records, to drop the stale ones.
    pub(super) fn rebuild_completed(&mut self, current: impl Iterator<Item = Expiry>) {
        self.completed = current.map(Reverse).collect();
    }

    /// Frees the memory of a queue that is mostly empty, but leaves it some room to grow.
    pub(super) fn shrink(&mut self) {
        let completed = self.completed.len();
        if self.completed.capacity() > (completed * 5 / 2).max(MIN_CAPACITY) {
            self.completed.shrink_to(completed * 5 / 4);
        }

        let claimed = self.claimed.len();
        if self.claimed.capacity() > (claimed * 4).max(MIN_CAPACITY) {
            self.claimed.shrink_to(claimed * 2);
        }
    }
}
