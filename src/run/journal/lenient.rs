//! The rules for work that is not resumable, and for the function of `recover`. Such code also skips steps for good
//! reasons, so an unresolved step restricts it only by degrees.
//!
//! An item, or a step after whose failure its attempt continued, blocks only errors. A success without writes is never
//! discarded, because each retry would repeat its side effects. Such cases are logged instead.

use std::collections::BTreeSet;

use super::{
    Journal,
    state::{Origin, Step, Visit, Work},
};
use crate::{
    run::rules::{final_write::Restriction, mode::Role},
    store::steps::Flag,
};

/// What tells a reaction to a failure, such as a refund, from a call in another branch of a join.
#[derive(Debug, Default)]
pub(super) struct Reactions {
    /// The positions of the steps that have failed since the last one began.
    just_failed: Vec<usize>,
    /// The positions of the items that are called, and have not ended.
    items: BTreeSet<usize>,
    /// The positions of the transactions that have run beside an item. Later items belong to that loop.
    beside_loop: BTreeSet<usize>,
}

/// Why an attempt may have left out a finished step on purpose.
#[derive(Debug, Clone, Copy, Default)]
struct Excuses {
    /// It has entered a loop, which takes only the items that are still open.
    has_met_item: bool,
    /// It is a recovery, and has looked at a step that finished later.
    has_met_later: bool,
    /// It is a recovery that depends on no step, so it has not taken another path either.
    ignores_steps: bool,
    /// It is a recovery with a step of its own, such as a refund, so its error does not say that nothing was charged.
    has_own_step: bool,
}

impl Reactions {
    pub(super) fn end(&mut self, index: usize, has_failed: bool) {
        self.items.remove(&index);
        self.just_failed.extend(has_failed.then_some(index));
    }
}

impl Journal {
    pub(super) fn lenient_restriction(&self, index: usize) -> Restriction {
        restriction(&self.steps[index], self.role, self.excuses(index))
    }

    /// Returns whether a recovery has looked at a step that began after this one had finished.
    pub(super) fn is_superseded(&self, index: usize) -> bool {
        is_superseded(&self.steps[index], self.role, self.excuses(index))
    }

    /// Returns whether a recovery says that nothing was charged, because it knows a step by another name.
    pub(super) fn denies(&self, restriction: Restriction, is_error: bool) -> bool {
        self.role == Role::Compensator && restriction >= Restriction::Errors && (is_error || self.calls.absent_result)
    }

    /// Notes that a step is about to begin, so the work goes on after its latest failures.
    pub(super) fn note_reaction(&mut self, index: usize) {
        let mut failed = std::mem::take(&mut self.reactions.just_failed);
        failed.retain(|other| *other != index);
        if self.steps[index].stored.is_item {
            let running = self.running_beside(index);
            let Reactions { items, beside_loop, just_failed } = &mut self.reactions;
            beside_loop.extend(running.iter().filter(|at| self.steps[**at].stored.flags.has(Flag::Receipt)));
            items.insert(index);
            (*just_failed, failed) = failed.into_iter().partition(|at| beside_loop.contains(at));
            if !just_failed.is_empty() || running.iter().any(|at| beside_loop.contains(at)) {
                self.steps[index].stored.flags.add(Flag::Concurrent);
            }
        } else if self.steps[index].stored.flags.has(Flag::Receipt) && !self.reactions.items.is_empty() {
            self.reactions.beside_loop.insert(index);
        }
        self.go_on_without(failed);
    }

    /// Notes that the work goes on after the failure of its latest steps, so it can do without them.
    pub(in crate::run) fn go_on(&mut self) {
        let failed = std::mem::take(&mut self.reactions.just_failed);
        self.go_on_without(failed);
    }

    fn go_on_without(&mut self, failed: Vec<usize>) {
        for index in failed {
            let flags = &mut self.steps[index].stored.flags;
            // Another branch of a join goes on whatever has become of this one.
            if !flags.has(Flag::Concurrent) {
                flags.add(Flag::Tolerated);
            }
        }
    }

    fn excuses(&self, index: usize) -> Excuses {
        let has_own_step = self.owner.as_ref().is_some_and(|owner| owner.is_recovering);
        let ignores_steps = self.role == Role::Compensator && !self.calls.any && !self.calls.read;
        Excuses { ignores_steps, has_met_item: self.calls.item, has_met_later: index < self.calls.latest, has_own_step }
    }
}

/// Returns what a step keeps the attempt from doing, if each step is in the record before it begins.
fn restriction(step: &Step, role: Role, excuses: Excuses) -> Restriction {
    let stored = &step.stored;
    match step.visit {
        Visit::Skipped | Visit::Delivered => Restriction::None,
        _ if !step.may_have_taken_effect() => Restriction::None,
        Visit::Read | Visit::Called if stored.is_finished() => Restriction::None,
        // The work has seen the error of its own step, and knows best what that means.
        _ if step.origin == Origin::ThisRun && !step.work.is_in_doubt() => Restriction::None,
        _ if step.work != Work::NotBegun => Restriction::Doubtful,
        Visit::Read if role == Role::Compensator => Restriction::Doubtful,
        _ if stored.is_finished() && stored.is_item && excuses.has_met_item => Restriction::None,
        _ if is_superseded(step, role, excuses) && excuses.has_own_step => Restriction::Doubtful,
        _ if is_superseded(step, role, excuses) => Restriction::Errors,
        // Correct handlers leave these out too, so nothing tells their success from one that buries a charge.
        Visit::Covered => Restriction::Errors,
        _ if stored.is_finished() && excuses.ignores_steps => Restriction::Errors,
        _ if stored.is_item || !stored.is_finished() && stored.flags.has(Flag::Tolerated) => Restriction::Errors,
        Visit::Unseen | Visit::Read | Visit::Called => Restriction::Commits,
    }
}

fn is_superseded(step: &Step, role: Role, excuses: Excuses) -> bool {
    let is_before = excuses.has_met_later && !step.stored.flags.has(Flag::Concurrent);
    role == Role::Compensator && step.stored.is_finished() && is_before
}

#[cfg(test)]
mod tests {
    use super::{super::state::tests::all, *};
    use crate::run::rules::mode::Mode;

    /// Returns a journal whose only step is this one.
    fn journal(mode: Mode, step: Step) -> Journal {
        let mut journal = Journal::new(mode, Role::Handler, false);
        let index = journal.steps.add(step.stored.name());
        journal.steps.expected.extend((!step.stored.is_item).then_some(index));
        journal.steps[index] = step;
        journal
    }

    #[test]
    fn no_error_is_final_over_a_step_that_the_attempt_has_not_seen() {
        for step in all().filter(|step| step.visit <= Visit::Covered) {
            for role in [Role::Handler, Role::Compensator] {
                let restriction = restriction(&step, role, Excuses::default());
                assert_eq!(
                    restriction >= Restriction::Errors,
                    step.stored.may_have_taken_effect(),
                    "{role:?}, {step:?}"
                );
            }
        }
    }

    #[test]
    fn nothing_excuses_an_unfinished_step_except_skipping_it() {
        let excuses = Excuses { has_met_item: true, has_met_later: true, ignores_steps: true, has_own_step: true };
        for step in all().filter(|step| !step.stored.is_finished() && step.stored.may_have_taken_effect()) {
            for role in [Role::Handler, Role::Compensator] {
                assert_eq!(
                    restriction(&step, role, excuses) == Restriction::None,
                    step.visit >= Visit::Skipped,
                    "{role:?}, {step:?}"
                );
            }
        }
    }

    #[test]
    fn what_keeps_a_handler_from_beginning_a_step_keeps_it_from_committing() {
        for step in all().filter(|step| step.visit == Visit::Unseen) {
            let journal = journal(Mode::Tracked, step);
            let bars_commits = journal.lenient_restriction(0) == Restriction::Commits;
            assert_eq!(journal.first_awaited(usize::MAX).is_some(), bars_commits, "{journal:?}");
        }
    }

    #[test]
    fn a_plain_run_is_only_warned() {
        let restrictions =
            all().filter_map(|step| journal(Mode::Plain, step).restriction(true).map(|(restriction, _)| restriction));
        assert_eq!(restrictions.max(), Some(Restriction::Doubtful));
    }
}
