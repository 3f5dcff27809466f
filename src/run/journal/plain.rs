//! The rules for [unresolved steps](../../../ARCHITECTURE.md#glossary) in plain mode and in `recover` functions.
//!
//! Such code often omits a step for a good reason, and each retry repeats whatever it does outside of steps. So these
//! rules are more lenient than those in [`resumable`](super::resumable). At worst, a step keeps a handler's errors
//! from being stored and its writes from committing. A success without writes is stored, and logs a warning. No
//! response of a `recover` function is stored if it [may deny a side effect](may_deny_side_effect).
//!
//! [`unresolved`](super::unresolved) combines the restrictions of all steps.

use super::{
    state::{Origin, Visit},
    step::Step,
    view::View,
};
use crate::{
    run::rules::{
        final_write::{EndsWith, Restriction},
        mode::Role,
    },
    store::steps::Flag,
};

/// The reasons why an attempt may have omitted a finished step on purpose.
#[derive(Debug, Clone, Copy, Default)]
struct Excuses {
    /// The attempt has entered a loop, which may process only the remaining items.
    has_entered_loop: bool,
    /// The attempt has called or read a finished step that began later.
    has_reached_later_step: bool,
    /// The attempt is a `recover` function that depends on no step, so it has not taken another path either.
    ignores_steps: bool,
    /// A recovery has started a step of its own, such as a refund, so its error does not claim that nothing was
    /// charged.
    has_compensated: bool,
}

impl Excuses {
    fn for_step(view: &View<'_>, index: usize) -> Self {
        Self {
            has_entered_loop: view.path.has_entered_loop(),
            has_reached_later_step: view.path.is_beyond(index),
            ignores_steps: view.role.may_compensate() && !view.path.depends_on_steps(),
            has_compensated: view.owner.is_some_and(|owner| owner.is_recovering),
        }
    }
}

/// Returns the restriction that the step with this index puts on the attempt.
pub(super) fn restriction(view: &View<'_>, index: usize) -> Restriction {
    restriction_given(&view.steps[index], view.role, Excuses::for_step(view, index))
}

fn restriction_given(step: &Step, role: Role, excuses: Excuses) -> Restriction {
    let is_resolved = match step.visit() {
        Visit::Unseen | Visit::Covered => false,
        Visit::Read | Visit::Called => step.is_finished(),
        Visit::Skipped | Visit::Delivered => true,
    };
    if is_resolved || !step.may_have_taken_effect() {
        return Restriction::None;
    }

    // The work has seen the error of its own step, and knows best what that error means.
    if step.origin() == Origin::ThisRun && !step.work().is_in_doubt() {
        return Restriction::None;
    }

    // The work knows of the step, but has not seen the outcome of a cancelled call, or of an earlier attempt's call.
    if step.has_begun() {
        return Restriction::WarnOnly;
    }

    if step.is_finished() {
        restriction_of_finished(step, role, excuses)
    } else {
        restriction_of_unfinished(step, role)
    }
}

/// Returns the restriction of an earlier attempt's finished step that this attempt has not replayed.
fn restriction_of_finished(step: &Step, role: Role, excuses: Excuses) -> Restriction {
    if step.is_item() && excuses.has_entered_loop {
        return Restriction::None;
    }
    if is_superseded_given(step, role, excuses) {
        return if excuses.has_compensated { Restriction::WarnOnly } else { Restriction::BlocksErrors };
    }

    // Correct programs omit these steps too, so their success looks the same as a success that ignores a charge.
    let may_be_omitted = step.visit() == Visit::Covered || step.is_item() || excuses.ignores_steps;
    if may_be_omitted { Restriction::BlocksErrors } else { Restriction::BlocksCommits }
}

/// Returns the restriction of an earlier attempt's unfinished step that this attempt has not repeated.
fn restriction_of_unfinished(step: &Step, role: Role) -> Restriction {
    // A `recover` function that has read the step knows that its outcome is unknown.
    if step.visit() == Visit::Read && role.may_compensate() {
        return Restriction::WarnOnly;
    }

    // Correct programs omit these steps too, for example an optional step whose failure an earlier attempt ignored.
    let may_be_omitted = step.visit() == Visit::Covered || step.is_item() || step.has_flag(Flag::Tolerated);
    if may_be_omitted { Restriction::BlocksErrors } else { Restriction::BlocksCommits }
}

/// Returns whether a `recover` function has looked at a step that began after the step with this index had finished.
pub(super) fn is_superseded(view: &View<'_>, index: usize) -> bool {
    is_superseded_given(&view.steps[index], view.role, Excuses::for_step(view, index))
}

fn is_superseded_given(step: &Step, role: Role, excuses: Excuses) -> bool {
    // A concurrent step may still have been running when the later step began.
    let precedes_reached_step = excuses.has_reached_later_step && !step.has_flag(Flag::Concurrent);
    role.may_compensate() && step.is_finished() && precedes_reached_step
}

/// Returns whether a `recover` function that has omitted a step may wrongly report that nothing was charged, for
/// example because it knows that step by another name.
pub(super) fn may_deny_side_effect(view: &View<'_>, ends_with: EndsWith) -> bool {
    view.role.may_compensate() && (ends_with == EndsWith::Error || view.path.has_read_missing_step())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::run::{
        journal::{Journal, order, step::tests::all},
        rules::mode::Mode,
    };

    const ROLES: [Role; 2] = [Role::Handler, Role::Recover { age: Duration::ZERO }];

    /// Returns the journal of a plain handler whose only step is `step`.
    fn journal_with(step: Step) -> Journal {
        let mut journal = Journal::new(Mode::Plain, Role::Handler, false);
        let index = journal.steps.add(step.name());
        if !step.is_item() {
            journal.steps.expect_replay(index);
        }
        journal.steps[index] = step;
        journal
    }

    #[test]
    fn no_error_is_final_over_a_step_that_the_attempt_has_not_seen() {
        for step in all().filter(|step| step.visit() <= Visit::Covered) {
            for role in ROLES {
                let bars_errors = restriction_given(&step, role, Excuses::default()) >= Restriction::BlocksErrors;
                assert_eq!(bars_errors, step.stored().may_have_taken_effect(), "{role:?}, {step:?}");
            }
        }
    }

    #[test]
    fn nothing_excuses_an_unfinished_step_except_skipping_it() {
        let excuses = Excuses {
            has_entered_loop: true,
            has_reached_later_step: true,
            ignores_steps: true,
            has_compensated: true,
        };
        for step in all().filter(|step| !step.is_finished() && step.stored().may_have_taken_effect()) {
            for role in ROLES {
                let is_excused = restriction_given(&step, role, excuses) == Restriction::None;
                assert_eq!(is_excused, step.visit() >= Visit::Skipped, "{role:?}, {step:?}");
            }
        }
    }

    #[test]
    fn what_keeps_a_handler_from_beginning_a_step_keeps_it_from_committing() {
        for step in all().filter(|step| step.visit() == Visit::Unseen) {
            let journal = journal_with(step);
            let view = journal.view();
            let bars_commits = restriction(&view, 0) == Restriction::BlocksCommits;
            assert_eq!(order::first_awaited(&view).is_some(), bars_commits, "{journal:?}");
        }
    }
}
