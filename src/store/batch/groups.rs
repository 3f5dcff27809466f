//! Divides a batch that has failed into the groups in which its calls are resent.

use super::Call;
use crate::store::error::Retry;

/// Chooses how many calls of a failed batch are resent together.
///
/// All other calls of the lane wait meanwhile. With a round trip for each call, a single locked row would keep them
/// waiting beyond their timeout. So the first group has one call, and each group that succeeds doubles the size of the
/// next. A group that meets a lock is halved until the locked call is alone, and the groups then start again with one
/// call. If all rows are locked, each call is therefore sent only once.
pub(super) struct Groups {
    next_len: usize,
    /// How many calls remain of the latest group that has met a lock. One of them is probably the cause.
    suspects: usize,
    /// Whether all remaining calls are sent alone, as [`Retry::SplitBatch`] asks.
    is_one_by_one: bool,
}

impl Groups {
    /// Starts with the first call of a batch that has failed for this reason.
    pub(super) fn after(reason: Retry) -> Self {
        Self { next_len: 1, suspects: 0, is_one_by_one: reason == Retry::SplitBatch }
    }

    /// Returns the next group, which is the start of the calls that have no result yet.
    pub(super) fn next_of<'a>(&self, remaining: &'a [Call]) -> &'a [Call] {
        let len = if self.is_one_by_one { 1 } else { self.next_len };
        &remaining[..len.min(remaining.len())]
    }

    /// Notes that a group of this size was written.
    pub(super) fn note_success(&mut self, len: usize) {
        self.suspects = self.suspects.saturating_sub(len);
        self.next_len = if self.suspects == 0 { 2 * len } else { self.suspects.div_ceil(2) };
    }

    /// Notes that a group of several calls has failed for this reason, and has to be resent in parts.
    pub(super) fn divide(&mut self, len: usize, reason: Retry) {
        self.suspects = len;
        self.next_len = len / 2;
        self.is_one_by_one = reason == Retry::SplitBatch;
    }

    /// Notes that a call of a group has failed, and that the group is not resent.
    pub(super) fn note_failure(&mut self) {
        self.suspects = 0;
        self.next_len = 1;
    }
}
