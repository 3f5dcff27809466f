//! The read-only view of a journal, from which its rules decide.
//!
//! A rule is a function that takes a [`View`], so it cannot change the journal. Rules refer to
//! [steps](../../../ARCHITECTURE.md#glossary) by their indices in the [`Table`].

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
    /// The recovery function that is responsible for the record.
    pub(super) owner: Option<&'a Owner>,
}

impl View<'_> {
    pub(super) fn is_resumable(&self) -> bool {
        self.mode == Mode::Resumable
    }

    /// Returns whether this attempt has replayed or skipped a step that encloses this step, and so never reaches it.
    ///
    /// [`Visit::Covered`] does not always show that. It is derived from the order of finishing, and a commit can arrive
    /// after its enclosing step has finished.
    pub(super) fn is_bypassed(&self, index: usize) -> bool {
        // This flag keeps a step unresolved although its enclosing step has finished.
        let is_left_out = self.steps[index].has_flag(Flag::LeftOut);

        self.steps.enclosing(index).any(|outer| {
            let outer = &self.steps[outer];
            outer.visit() == Visit::Skipped || (self.counts_as_replayed(outer) && !is_left_out)
        })
    }

    /// Returns whether a step has finished, and this attempt has either visited it or may omit it as part of a loop.
    fn counts_as_replayed(&self, step: &Step) -> bool {
        let is_item_of_loop = step.is_item() && self.path.has_entered_loop();
        step.is_finished() && (step.visit() != Visit::Unseen || is_item_of_loop)
    }
}
