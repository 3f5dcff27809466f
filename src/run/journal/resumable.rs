//! The rules for unresolved steps in resumable work.
//!
//! A retry of resumable work repeats no side effect, so no response is stored while a step is unresolved.

use std::collections::BTreeSet;

use super::{
    Called, Effect, Journal,
    state::{Commit, Origin, Step, Visit, Work},
};
use crate::{
    run::rules::{
        final_write::{Effects, Restriction},
        mode::Mode,
    },
    store::{StoredStep, steps::Flag},
};

/// Returns the restriction that a step puts on the attempt. `has_met_item` says whether the attempt has entered a loop.
pub(super) fn restriction(step: &Step, has_met_item: bool) -> Restriction {
    let stored = &step.stored;
    match step.visit {
        _ if step.is_open() => Restriction::Everything,
        Visit::Skipped | Visit::Delivered => Restriction::None,
        _ if !step.may_have_taken_effect() => Restriction::None,
        _ if !stored.is_finished() => Restriction::Everything,
        Visit::Read | Visit::Called => Restriction::None,
        // A loop may process only the remaining items. That looks the same as a loop that stops at its first success.
        _ if stored.is_item && has_met_item && stored.flags.has(Flag::AfterFailure) => Restriction::Doubtful,
        _ if stored.is_item && has_met_item => Restriction::None,
        _ if stored.is_item => Restriction::Errors,
        Visit::Covered => Restriction::Errors,
        Visit::Unseen => Restriction::Everything,
    }
}

pub(super) fn effects(step: &Step) -> Effects {
    let is_harmless = !step.may_have_taken_effect() || step.visit == Visit::Skipped && !step.stored.is_finished();
    match step.commit {
        Commit::None | Commit::Declined if is_harmless && !step.work.is_running() => Effects::None,
        _ => step.effects(),
    }
}

impl Journal {
    /// Returns a failed call of this attempt that blocks `call`. The next attempt may see the failed call succeed, and
    /// take another path.
    pub(super) fn failed_before(&self, call: &Called<'_>, known: Option<usize>) -> Option<&str> {
        let is_repeat = |own: usize| {
            let step = &self.steps[own];
            let is_announced = step.origin == Origin::ThisRun && step.stored.may_have_taken_effect();
            step.work != Work::NotBegun || is_announced || step.may_have_taken_effect() || step.is_decision()
        };
        if self.mode != Mode::Resumable || call.effect == Effect::Never || known.is_some_and(is_repeat) {
            return None;
        }
        Some(self.steps[self.first_outside_other_items(call, self.failed_positions())?].stored.name())
    }

    /// Returns a call that has failed in the engine, for example with a store error, and that `call` may be a reaction
    /// to. Such a failure blocks nothing, because correct programs continue past it, as in another branch of a join.
    pub(in crate::run) fn ignored_failure(&self, call: &Called<'_>) -> Option<String> {
        let failed = self.calls.failed.iter().filter(|name| *name != call.name && !self.calls.skipped.contains(*name));
        let failed = BTreeSet::from_iter(failed.filter_map(|name| self.steps.position(name)));
        let failed = failed.into_iter().filter(|at| self.mode == Mode::Resumable && !self.is_passed(*at));
        Some(self.steps[self.first_outside_other_items(call, failed)?].stored.name.clone())
    }

    /// Returns whether resumable work has called this step, and that call has no result.
    pub(in crate::run) fn has_failed(&self, name: &str) -> bool {
        self.mode == Mode::Resumable && self.steps.position(name).is_some_and(|index| self.steps[index].is_open())
    }

    /// Returns whether a transaction that failed in an earlier attempt has to wait for all other steps, as a new
    /// transaction does. The steps after it may be a fallback for it, unless they ran concurrently with it.
    pub(super) fn commits_anew(&self, step: &Step) -> bool {
        // `reaction_to` guards a transaction that was skipped.
        let is_alone = !step.stored.flags.has(Flag::Concurrent) && !step.stored.flags.has(Flag::Tolerated);
        let has_failed = !step.stored.is_finished() && !step.may_have_taken_effect();
        let is_new_here = (step.origin, step.work) == (Origin::AnotherRun, Work::NotBegun);
        is_new_here && has_failed && is_alone
    }

    /// Returns whether this call is optional, and so need not wait long for other steps.
    pub(in crate::run) fn is_optional(&self, name: &str) -> bool {
        let is_tolerated = || self.find(name).is_some_and(|step| step.flags.has(Flag::Tolerated));
        self.mode == Mode::Resumable && (self.calls.skipped.contains(name) || is_tolerated())
    }

    pub(in crate::run) fn give_up(&mut self, failed: &str) {
        self.calls.given_up.insert(failed.to_owned());
    }

    pub(in crate::run) fn is_given_up(&self, failed: &str) -> bool {
        self.calls.given_up.contains(failed)
    }

    /// Flags an item that begins after another has failed.
    pub(super) fn note_fallback(&mut self, index: usize) {
        let own = &self.steps[index].stored;
        if own.is_item && self.failures().any(|failed| failed.stored.name != own.name) {
            self.steps[index].stored.flags.add(Flag::AfterFailure);
        }
    }

    /// Skips a call that has just failed, if the work has already marked that call as optional.
    pub(super) fn skip_again(&mut self, name: &str) {
        if self.mode == Mode::Resumable && self.calls.skipped.contains(name) {
            self.skip(name);
        }
    }

    /// Tells later attempts that the work has continued without this unfinished call.
    pub(super) fn tolerate(&mut self, index: usize) {
        let stored = &self.steps[index].stored;
        if !stored.is_finished() && !stored.flags.has(Flag::Tolerated) {
            self.steps[index].stored.flags.add(Flag::Tolerated);
            self.steps.unnamed.insert(index);
        }
    }

    /// Skips the finished or optional steps that precede this decision, because a `recover_from` function starts after
    /// the decision.
    pub(in crate::run) fn pass_steps_before(&mut self, decision: &str) {
        self.calls.start = self.steps.position(decision).unwrap_or_default();
        for index in 0..self.calls.start {
            let stored = &self.steps[index].stored;
            // In records of 0.1.4, an item has this flag even if it was not skipped.
            if stored.is_finished() || stored.flags.has(Flag::Tolerated) && !stored.is_item {
                self.steps[index].visit(Visit::Skipped);
            }
        }
    }

    /// Returns a step that an operator has retracted so that it runs again, but that a `recover_from` function has
    /// omitted because it encloses or precedes the decision.
    pub(in crate::run) fn retracted_before_decision(&self) -> Option<&StoredStep> {
        let is_omitted = |step: &Step| step.stored.is_requested() && step.visit != Visit::Skipped;
        let omitted = (0..self.calls.start).find(|at| is_omitted(&self.steps[*at]) && !self.is_passed(*at));
        omitted.map(|at| &self.steps[at].stored)
    }

    fn failures(&self) -> impl Iterator<Item = &Step> {
        self.failed_positions().map(|at| &self.steps[at])
    }

    fn failed_positions(&self) -> impl Iterator<Item = usize> {
        self.calls.open.iter().copied().filter(|at| self.steps[*at].is_open() && !self.is_passed(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::state::tests::all, *};

    #[test]
    fn no_response_is_final_over_an_unfinished_step() {
        for mut step in all().filter(|step| !step.stored.is_finished() && step.visit < Visit::Skipped) {
            let expected =
                if step.stored.may_have_taken_effect() { Restriction::Everything } else { Restriction::None };
            assert_eq!(restriction(&step, true), expected, "{step:?}");
            step.work = Work::Returned;
            assert_eq!(restriction(&step, true), Restriction::Everything, "{step:?}");
        }
    }
}
