//! The order in which the background scan reads the records of crashed requests.
//!
//! A crash loop can leave so many records that reading them takes an hour. Most of them only need to be reported. But
//! one may be a half-finished payment, whose *recovery* (the user's function that finishes it) can only be scheduled
//! after the record has been read.
//!
//! So the records wait in three queues, called *lanes*, and the scan reads a batch of each in turn. Neither a long lane
//! nor one whose lookups fail can then starve another.
//!
//! One read is enough to schedule a recovery, however late that is due. Until the recovery has ended, the record waits
//! in the least urgent lane. So a backlog can delay a recovery, but not starve it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{
    key::{IdempotencyKey, Scope},
    store::{RecordId, Summary},
};

/// One of the queues in which records wait to be read.
///
/// The variants are declared from the most urgent to the least, and [`Lane::is_more_urgent_than`] relies on that order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// Records that may be half-finished requests, and that have no recovery scheduled.
    Recoverable,
    /// New or changed records that do not look half finished in the store's listing. Most only need to be reported.
    Unread,
    /// Records that wait for their scheduled recovery, a retry or an operator, or whose handler may still be running.
    Waiting,
}

/// The records that wait in each [`Lane`].
#[derive(Default)]
pub(super) struct Lanes {
    recoverable: VecDeque<ListedId>,
    unread: BTreeMap<UnreadOrder, ListedId>,
    waiting: VecDeque<ListedId>,
    /// How many records have been pushed to any lane so far, which gives each its [`UnreadOrder::sequence`].
    pushes: u64,
}

/// The position of a record in [`Lane::Unread`]. The fields are compared in order, and the lowest value goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UnreadOrder {
    /// The size of the record's saved steps (calls to other services). The largest goes first, so that a payment does
    /// not wait behind thousands of records without steps.
    steps_len: Reverse<Option<u64>>,
    /// Among step lists of equal length, the youngest record goes first.
    age: Option<Duration>,
    /// Makes each position unique.
    sequence: u64,
}

/// Identifies a record as a listing shows it.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct ListedId {
    /// The user or tenant that the key belongs to, or `None` if that is so long that a SQL store has saved only its
    /// hash.
    pub(super) scope: Option<Scope>,
    pub(super) key: IdempotencyKey,
}

impl Lane {
    pub(super) const ALL: [Self; 3] = [Self::Recoverable, Self::Unread, Self::Waiting];

    pub(super) fn is_more_urgent_than(self, other: Self) -> bool {
        self < other
    }
}

impl Lanes {
    pub(super) fn push(&mut self, lane: Lane, summary: &Summary) {
        let id = ListedId::of(summary);
        self.pushes += 1;

        match lane {
            Lane::Recoverable => self.recoverable.push_back(id),
            Lane::Unread => {
                let steps_len = Reverse(summary.steps_len);
                let order = UnreadOrder { steps_len, age: summary.known_age(), sequence: self.pushes };
                self.unread.insert(order, id);
            }
            Lane::Waiting => self.waiting.push_back(id),
        }
    }

    pub(super) fn pop(&mut self, lane: Lane) -> Option<ListedId> {
        match lane {
            Lane::Recoverable => self.recoverable.pop_front(),
            Lane::Unread => self.unread.pop_first().map(|(_, id)| id),
            Lane::Waiting => self.waiting.pop_front(),
        }
    }

    pub(super) fn has_records_in(&self, lane: Lane) -> bool {
        match lane {
            Lane::Recoverable => !self.recoverable.is_empty(),
            Lane::Unread => !self.unread.is_empty(),
            Lane::Waiting => !self.waiting.is_empty(),
        }
    }
}

impl ListedId {
    pub(super) fn of(summary: &Summary) -> Self {
        Self { scope: summary.scope.clone(), key: summary.key.clone() }
    }

    /// Returns the ID with which the record can be looked up, or `None` if its scope is unknown.
    pub(super) fn to_record_id(&self) -> Option<RecordId> {
        Some(RecordId::new(self.scope.clone()?, self.key.clone()))
    }
}
