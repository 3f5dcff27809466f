//! The read-only view of a journal, which is what a running handler knows about its named calls (its *steps*).
//!
//! The journal's rules, such as "may this step start?", are functions that take a [`View`], so they cannot change
//! anything. They refer to steps by their indices in the [`Table`].

use super::{
    calls::Calls, decisions::Decisions, path::AttemptPath, record::RecordState, state::Visit, step::Step, table::Table,
};
use crate::{
    run::rules::mode::{Mode, Role},
    store::steps::{Flag, Owner},
};

/// The parts of a [`Journal`](super::Journal) that the rules may read.
pub(super) struct View<'a> {
    pub(super) mode: Mode,
    pub(super) role: Role,
    pub(super) steps: &'a Table,
    pub(super) path: &'a AttemptPath,
    pub(super) calls: &'a Calls,
    pub(super) decisions: &'a Decisions,
    pub(super) record: &'a RecordState,
    /// The function that is responsible for finishing the work if it is interrupted.
    pub(super) owner: Option<&'a Owner>,
}

impl View<'_> {
    pub(super) fn is_resumable(&self) -> bool {
        self.mode == Mode::Resumable
    }

    /// Returns whether this step is inside the closure of a step that this attempt does not run.
    ///
    /// For example, "pay" has called "charge" in its closure, and has finished. A retry gets the saved result of "pay",
    /// so it never reaches "charge", and cannot be expected to. The same holds if it skips "pay".
    ///
    /// [`Visit::Covered`] does not always show this. It is derived from the order of finishing, and a transaction can
    /// commit after its enclosing step has finished.
    pub(super) fn is_in_replayed_or_skipped_step(&self, index: usize) -> bool {
        // The enclosing closure finished without calling this step again, so its result does not account for the step.
        let is_left_out = self.steps[index].has_flag(Flag::LeftOut);

        self.steps.enclosing(index).any(|outer| {
            let outer = &self.steps[outer];
            outer.visit() == Visit::Skipped || (self.counts_as_replayed(outer) && !is_left_out)
        })
    }

    /// Returns whether a step has finished, and this attempt has either come across it or may omit it. An attempt that
    /// has entered a loop may omit the finished *items*, which are the steps in a loop.
    fn counts_as_replayed(&self, step: &Step) -> bool {
        let is_item_of_loop = step.is_item() && self.path.has_entered_loop();
        step.is_finished() && (step.visit() != Visit::Unseen || is_item_of_loop)
    }
}
