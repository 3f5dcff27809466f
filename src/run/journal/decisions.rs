//! Decisions in the journal, which are saved only with the next step or receipt.

use super::{Journal, Origin, Saved, Work};
use crate::store::steps::Flag;

impl Journal {
    /// Notes that a decision is about to be made. Like a commit, an unfinished decision has had no side effect.
    pub(super) fn prepare_decision(&mut self, index: usize) {
        let step = &mut self.steps[index];
        if (step.origin, step.work) == (Origin::ThisRun, Work::NotBegun) {
            step.stored.flags.add(Flag::Receipt);
        }
    }

    /// Finishes a decision, or a transaction that was rolled back with a business error.
    pub(in crate::run) fn finish_decision(&mut self, name: &str, result: String) {
        self.finish(name, Some(result));
        let index = self.steps.add(name);
        // A later attempt may omit a decision, as it may omit an item.
        self.steps[index].stored.is_item = true;
        self.steps[index].stored.flags.add(Flag::Decision);
        self.steps[index].saved = Saved::Tentative;
        self.calls.decided.push(index);
    }

    /// Makes the next write save the decisions so far, because something is about to depend on them.
    pub(in crate::run) fn rely_on_decisions(&mut self) {
        for index in Vec::from_iter(self.tentative_decisions()) {
            self.steps[index].saved = Saved::NotYet;
        }
    }

    /// Returns whether a decision or a business error of this attempt is unsaved, so the next attempt would evaluate it
    /// again.
    pub(in crate::run) fn has_unsaved_choice(&self) -> bool {
        self.unsaved_decisions().next().is_some()
    }

    pub(super) fn tentative_decisions(&self) -> impl Iterator<Item = usize> {
        self.unsaved_decisions().filter(|index| self.steps[*index].saved == Saved::Tentative)
    }

    /// Returns whether this attempt has made a decision, which another run of the key may have made differently.
    pub(in crate::run) fn has_decided(&self) -> bool {
        !self.calls.decided.is_empty()
    }

    /// Returns the positions of the decisions that neither the record nor a receipt has yet.
    pub(super) fn unsaved_decisions(&self) -> impl Iterator<Item = usize> {
        self.calls.decided.iter().copied().filter(|index| self.steps[*index].saved.is_pending())
    }
}
