//! The rules for loop items, which are independent of each other.
//!
//! The calls inside one item do depend on each other, as a handler's calls do.

use std::iter::once;

use super::{
    Called, Journal,
    state::{Commit, Step, Visit},
};
use crate::{run::rules::mode::Mode, store::steps::Flag};

impl Journal {
    /// Returns the first of these steps that does not belong to a different item than this call.
    pub(super) fn first_outside_other_items(
        &self,
        call: &Called<'_>,
        steps: impl Iterator<Item = usize>,
    ) -> Option<usize> {
        let mut steps = steps.peekable();
        if steps.peek().is_none() || !call.is_item {
            return steps.next();
        }
        let parent = self.steps.iter().rposition(|step| step.name_hash() == call.within);
        let around_call = Vec::from_iter(parent.into_iter().flat_map(|parent| self.turns_around(parent)));
        steps.find(|step| {
            let around_step = Vec::from_iter(self.turns_around(*step));
            let has_own_item = |own: &[usize], other: &[usize]| own.iter().any(|item| !other.contains(item));
            !(has_own_item(&around_step, &around_call) && (call.is_turn || has_own_item(&around_call, &around_step)))
        })
    }

    /// Returns whether this call follows a failed transaction that may have committed. Transactions in other items do
    /// not count.
    pub(in crate::run) fn follows_commit_in_doubt(&self, call: &Called<'_>) -> bool {
        let is_in_doubt = |step: &Step| step.commit == Commit::InDoubt && step.stored.name != call.name;
        let in_doubt = self.calls.open.iter().copied().filter(|at| is_in_doubt(&self.steps[*at]));
        !call.is_turn && self.first_outside_other_items(call, in_doubt).is_some()
    }

    /// Returns whether this transaction may commit although its item may have been refunded. Plain mode allows that,
    /// because an optional commit and the step after it look the same.
    pub(in crate::run) fn overtakes_reaction(&self, name: &str) -> bool {
        self.mode != Mode::Resumable && self.steps.position(name).and_then(|own| self.reaction_in_item(own)).is_some()
    }

    /// Returns the first step with which an earlier attempt continued inside this transaction's item, and which this
    /// attempt has not replayed.
    pub(super) fn reaction_in_item(&self, own: usize) -> Option<usize> {
        let item = self.turns_around(own).next().filter(|item| *item != own)?;
        let mut later = (own + 1..self.steps.len()).filter(|at| self.steps[*at].visit == Visit::Unseen);
        later.find(|at| self.steps[*at].may_have_taken_effect() && self.enclosing(*at).any(|outer| outer == item))
    }

    /// Returns whether this step has failed, and an item around it has seen that and still finished.
    pub(super) fn is_ignored_by_item(&self, index: usize) -> bool {
        let stored = &self.steps[index].stored;
        let has_run_to_end = |at: usize| {
            let outer = &self.steps[at].stored;
            // A decision is stored as an item too, and an item that an operator has settled has seen nothing.
            outer.is_item && outer.is_finished() && !outer.flags.has(Flag::Decision) && !outer.flags.has(Flag::Settled)
        };
        !stored.is_finished() && !stored.flags.has(Flag::LeftOut) && self.enclosing(index).any(has_run_to_end)
    }

    /// Returns the positions of the loop iterations among this step and its enclosing steps.
    fn turns_around(&self, index: usize) -> impl Iterator<Item = usize> {
        once(index).chain(self.enclosing(index)).filter(|at| self.steps[*at].is_turn)
    }
}
