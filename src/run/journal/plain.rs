//! The rules for unresolved steps in non-resumable work and in `recover` functions.
//!
//! Such code also omits steps for good reasons, so the restrictions are graded.
//!
//! An unresolved item, or a step whose failure its attempt ignored, only prevents errors from being stored. A success
//! without writes is never discarded, because each retry would repeat its side effects. Such cases are logged instead.

use std::collections::BTreeSet;

use super::{
    Journal,
    state::{Origin, Step, Visit, Work},
};
use crate::{
    run::rules::{final_write::Restriction, mode::Role},
    store::steps::Flag,
};

/// The state that distinguishes a reaction to a failure, such as a refund, from a call in another branch of a join.
#[derive(Debug, Default)]
pub(super) struct Reactions {
    /// The positions of the steps that have failed since the last step started.
    just_failed: Vec<usize>,
    /// The positions of the items that are called, and have not ended.
    items: BTreeSet<usize>,
    /// The positions of the transactions that have run concurrently with an item. Later items belong to that loop.
    beside_loop: BTreeSet<usize>,
}

/// The reasons why an attempt may have omitted a finished step on purpose.
#[derive(Debug, Clone, Copy, Default)]
struct Excuses {
    /// The attempt has entered a loop, which processes only the remaining items.
    has_met_item: bool,
    /// The attempt is a recovery, and has looked at a step that finished later.
    has_met_later: bool,
    /// The attempt is a recovery that depends on no step, so it has not taken another path either.
    ignores_steps: bool,
    /// The attempt is a recovery with its own step, such as a refund, so its error does not claim that nothing was
    /// charged.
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

    /// Returns whether a recovery would wrongly report that nothing was charged, because it knows a step by another
    /// name.
    pub(super) fn denies(&self, restriction: Restriction, is_error: bool) -> bool {
        self.role.may_compensate() && restriction >= Restriction::Errors && (is_error || self.calls.absent_result)
    }

    /// Notes that a step is about to start, so the work is continuing after its latest failures.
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

    /// Notes that the work continues after its latest steps have failed, so those steps are optional.
    pub(in crate::run) fn go_on(&mut self) {
        let failed = std::mem::take(&mut self.reactions.just_failed);
        self.go_on_without(failed);
    }

    fn go_on_without(&mut self, failed: Vec<usize>) {
        for index in failed {
            let flags = &mut self.steps[index].stored.flags;
            // Another branch of a join continues regardless of this step's outcome.
            if !flags.has(Flag::Concurrent) {
                flags.add(Flag::Tolerated);
            }
        }
    }

    fn excuses(&self, index: usize) -> Excuses {
        let has_own_step = self.owner.as_ref().is_some_and(|owner| owner.is_recovering);
        let ignores_steps = self.role.may_compensate() && !self.calls.any && !self.calls.read;
        Excuses { ignores_steps, has_met_item: self.calls.item, has_met_later: index < self.calls.latest, has_own_step }
    }
}

/// Returns the restriction that a step puts on the attempt, given that each step's intent is recorded before it starts.
fn restriction(step: &Step, role: Role, excuses: Excuses) -> Restriction {
    let stored = &step.stored;
    match step.visit {
        Visit::Skipped | Visit::Delivered => Restriction::None,
        _ if !step.may_have_taken_effect() => Restriction::None,
        Visit::Read | Visit::Called if stored.is_finished() => Restriction::None,
        // The work has seen the error of its own step, and knows best what that means.
        _ if step.origin == Origin::ThisRun && !step.work.is_in_doubt() => Restriction::None,
        _ if step.work != Work::NotBegun => Restriction::Doubtful,
        Visit::Read if role.may_compensate() => Restriction::Doubtful,
        _ if stored.is_finished() && stored.is_item && excuses.has_met_item => Restriction::None,
        _ if is_superseded(step, role, excuses) && excuses.has_own_step => Restriction::Doubtful,
        _ if is_superseded(step, role, excuses) => Restriction::Errors,
        // Correct handlers omit these steps too, so their success looks the same as a success that ignores a charge.
        Visit::Covered => Restriction::Errors,
        _ if stored.is_finished() && excuses.ignores_steps => Restriction::Errors,
        _ if stored.is_item || !stored.is_finished() && stored.flags.has(Flag::Tolerated) => Restriction::Errors,
        Visit::Unseen | Visit::Read | Visit::Called => Restriction::Commits,
    }
}

fn is_superseded(step: &Step, role: Role, excuses: Excuses) -> bool {
    let is_before = excuses.has_met_later && !step.stored.flags.has(Flag::Concurrent);
    role.may_compensate() && step.stored.is_finished() && is_before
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
            for role in [Role::Handler, Role::Recover { age: std::time::Duration::ZERO }] {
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
            for role in [Role::Handler, Role::Recover { age: std::time::Duration::ZERO }] {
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
            let journal = journal(Mode::Plain, step);
            let bars_commits = journal.lenient_restriction(0) == Restriction::Commits;
            assert_eq!(journal.first_awaited(usize::MAX).is_some(), bars_commits, "{journal:?}");
        }
    }
}
