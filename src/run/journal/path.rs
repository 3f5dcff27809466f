//! How far this attempt has got through the handler's named calls (its *steps*).
//!
//! Attempt 1 has paid three of five invoices in a loop, and died. Attempt 2 loops over the remaining two, so it never
//! calls the first three steps. That is correct, whereas an attempt that overlooks a charge is not. The rules in
//! [`plain`](super::plain) and [`resumable`](super::resumable) read the [`AttemptPath`] to tell these cases apart.
//!
//! Steps are identified by their indices, which are in the order in which they first began.

use std::collections::HashSet;

/// What one attempt has called, read and skipped so far.
#[derive(Debug, Default)]
pub(super) struct AttemptPath {
    /// Whether the work has called anything with a side effect, whatever became of that call.
    has_calls: bool,
    /// Whether the work has called an *item*, which is a step in a loop.
    has_entered_loop: bool,
    /// Whether the work has listed the steps, or asked for a step's result.
    has_read_steps: bool,
    /// Whether the work has asked for the result of a step that the record does not have.
    has_read_missing_step: bool,
    /// The index of the step at which this attempt has started. It is 0, except for a `recover_from` function, which
    /// continues a crashed handler from a value that it had saved.
    start: usize,
    /// The highest index of a finished step that the work has called or read.
    furthest: usize,
    /// The names that the work has skipped. It may skip a name before the journal has that step.
    skipped: HashSet<String>,
}

impl AttemptPath {
    pub(super) fn start_at(&mut self, index: usize) {
        self.start = index;
    }

    pub(super) fn mark_called(&mut self) {
        self.has_calls = true;
    }

    pub(super) fn enter_loop(&mut self) {
        self.has_entered_loop = true;
    }

    pub(super) fn mark_steps_read(&mut self) {
        self.has_read_steps = true;
    }

    pub(super) fn mark_missing_step_read(&mut self) {
        self.has_read_missing_step = true;
    }

    /// Notes that the work has called or read the finished step with this index.
    pub(super) fn advance_to(&mut self, index: usize) {
        self.furthest = self.furthest.max(index);
    }

    pub(super) fn skip(&mut self, name: &str) {
        self.skipped.insert(name.to_owned());
    }

    pub(super) fn start(&self) -> usize {
        self.start
    }

    pub(super) fn has_calls(&self) -> bool {
        self.has_calls
    }

    pub(super) fn has_entered_loop(&self) -> bool {
        self.has_entered_loop
    }

    /// Returns whether the work has called or read any step, so that its response may depend on one.
    pub(super) fn depends_on_steps(&self) -> bool {
        self.has_calls || self.has_read_steps
    }

    pub(super) fn has_read_missing_step(&self) -> bool {
        self.has_read_missing_step
    }

    /// Returns whether the work has called or read a finished step that began after the step with this index.
    pub(super) fn has_reached_step_after(&self, index: usize) -> bool {
        index < self.furthest
    }

    pub(super) fn has_skipped(&self, name: &str) -> bool {
        self.skipped.contains(name)
    }

    pub(super) fn skipped(&self) -> &HashSet<String> {
        &self.skipped
    }
}
