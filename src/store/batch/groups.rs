//! Finds the one write that has made a batch fail, in few round trips.
//!
//! A store sends many writes (*calls*) to its database as one batch. If another session has locked the row of one call,
//! the whole batch fails, and the error does not say which call it was. So [`send`](super::send) resends the calls in
//! groups, and [`Groups`] chooses their sizes. This module only counts, and does no I/O.
//!
//! For example, with the calls 1 to 12, of which 6 is locked:
//!
//! ```text
//! group     result   next size
//! 1         written  2    doubled
//! 2 3       written  4    doubled
//! 4 5 6 7   locked   2    halved; these four are the suspects
//! 4 5       written  1    half of the two remaining suspects
//! 6         locked   1    this call gets the error; start again
//! 7         written  2    doubled, and so on
//! ```

use super::Call;
use crate::store::error::Retry;

/// Chooses how many calls of a failed batch are resent together.
///
/// Newer calls wait in their queue meanwhile. With a round trip for each call, a single locked row would keep them
/// waiting beyond their timeout. So the size of the groups adapts:
///
/// * The first group has one call, and each group that succeeds doubles the size of the next.
/// * A group that meets a lock is halved until the locked call is alone.
/// * After a call has failed, the groups start again with one call. If all rows are locked, each call is therefore
///   resent only once.
pub(super) struct Groups {
    /// The number of calls in the next group.
    next_len: usize,
    /// How many calls of the latest group that was split have no result yet. One of them has probably caused the
    /// failure.
    suspects: usize,
    /// Whether all remaining calls are sent alone. The database's error asks for that with [`Retry::SplitBatch`].
    is_one_by_one: bool,
}

impl Groups {
    /// Starts with the first call of a batch that has failed for this reason.
    pub(super) fn new(reason: Retry) -> Self {
        Self { next_len: 1, suspects: 0, is_one_by_one: reason == Retry::SplitBatch }
    }

    /// Returns the next group, which is a prefix of the calls that have no result yet.
    pub(super) fn next_group<'a>(&self, remaining: &'a [Call]) -> &'a [Call] {
        let len = if self.is_one_by_one { 1 } else { self.next_len };
        &remaining[..len.min(remaining.len())]
    }

    /// Sizes the next group after a group of `len` calls was written.
    pub(super) fn advance_after_success(&mut self, len: usize) {
        self.suspects = self.suspects.saturating_sub(len);
        if self.suspects > 0 {
            // The locked call is still ahead, so the binary search continues.
            self.next_len = self.suspects.div_ceil(2);
        } else {
            self.next_len = 2 * len;
        }
    }

    /// Halves the next group after a group of `len` calls has failed as a whole. `len` must be at least 2, or the next
    /// group would be empty.
    pub(super) fn split(&mut self, len: usize, reason: Retry) {
        self.suspects = len;
        self.next_len = len / 2;
        self.is_one_by_one = reason == Retry::SplitBatch;
    }

    /// Starts again with a group of one, after a call has got an error as its result. That call is not resent here.
    pub(super) fn restart_after_error(&mut self) {
        self.suspects = 0;
        self.next_len = 1;
    }
}
