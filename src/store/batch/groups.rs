//! Divides a batch that has failed into the groups in which its calls are resent.
//!
//! [`send`](super::send) asks for the next group, sends it, and reports what happened. This module only counts, and
//! does no I/O.

use super::Call;
use crate::store::error::Retry;

/// Chooses how many calls of a failed batch are resent together.
///
/// All other calls of the lane wait meanwhile. With a round trip for each call, a single locked row would keep them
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
    /// Whether all remaining calls are sent alone, as [`Retry::SplitBatch`] asks.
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

    /// Notes that a group of `len` calls was written.
    pub(super) fn note_success(&mut self, len: usize) {
        self.suspects = self.suspects.saturating_sub(len);
        if self.suspects > 0 {
            // The locked call is still ahead, so the binary search continues.
            self.next_len = self.suspects.div_ceil(2);
        } else {
            self.next_len = 2 * len;
        }
    }

    /// Splits a group of `len` calls that has failed as a whole for this reason.
    pub(super) fn split(&mut self, len: usize, reason: Retry) {
        self.suspects = len;
        self.next_len = len / 2;
        self.is_one_by_one = reason == Retry::SplitBatch;
    }

    /// Notes that a call of the latest group has an error as its result, so that group is not resent.
    pub(super) fn note_failed_call(&mut self) {
        self.suspects = 0;
        self.next_len = 1;
    }
}
