//! Judges how serious it is that a plain handler, or a `recover` function, has left out an earlier attempt's call.
//!
//! Attempt 1 charges a card in a named call (a *step*), and dies. Attempt 2 responds without calling that step again.
//! If that response is "sold out", storing it would hide the charge forever. But a *plain* handler may have side
//! effects outside of steps, which each retry repeats, so discarding its response has a price too. These rules are
//! therefore more lenient than those in [`resumable`](super::resumable). They also serve `recover` functions, which
//! finish or undo interrupted work, and need not follow the handler's path.
//!
//! These are the main cases for a step that may have had a side effect:
//!
//! | this attempt has                                           | [`Restriction`]                                     |
//! | ---------------------------------------------------------- | --------------------------------------------------- |
//! | got the step's result, or skipped the step                 | `None`                                              |
//! | called it, but an earlier or cancelled call stays in doubt | `WarnOnly`: any response is stored                  |
//! | omitted it, as correct programs do too                     | `BlocksErrors`: errors must be marked as final      |
//! | omitted it for no visible reason                           | `BlocksCommits`: its writes are rolled back as well |
//!
//! So a handler's success without writes is stored even then, with a warning.
//!
//! Correct programs omit *items*, which are the steps in a loop. They also omit *covered* steps, which ran during
//! another step whose saved result this attempt has used. [`unresolved`](super::unresolved) combines the restrictions
//! of all steps.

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
struct ReasonsToOmit {
    /// The attempt has entered a loop, which may process only the remaining items.
    has_entered_loop: bool,
    /// The attempt has called or read a finished step that began later.
    has_reached_later_step: bool,
    /// The attempt is a `recover` function that depends on no step, so it has not taken another path either.
    ignores_steps: bool,
    /// A recovery has started a step of its own, such as a refund, so its error does not claim that nothing was
    /// charged.
    recovery_has_own_step: bool,
}

impl ReasonsToOmit {
    fn for_step(view: &View<'_>, index: usize) -> Self {
        Self {
            has_entered_loop: view.path.has_entered_loop(),
            has_reached_later_step: view.path.has_reached_step_after(index),
            ignores_steps: view.role.may_compensate() && !view.path.depends_on_steps(),
            recovery_has_own_step: view.owner.is_some_and(|owner| owner.is_recovering),
        }
    }
}

/// Returns the restriction that the step with this index puts on the attempt.
pub(super) fn restriction(view: &View<'_>, index: usize) -> Restriction {
    restriction_given(&view.steps[index], view.role, ReasonsToOmit::for_step(view, index))
}

/// Returns a step's restriction. The first case that applies wins.
fn restriction_given(step: &Step, role: Role, reasons: ReasonsToOmit) -> Restriction {
    let is_resolved = match step.visit() {
        Visit::Unseen | Visit::Covered => false,
        Visit::Read | Visit::Called => step.is_finished(),
        Visit::Skipped | Visit::Delivered => true,
    };
    if is_resolved || !step.may_have_taken_effect() {
        return Restriction::None;
    }

    // Only this attempt has called the step. The handler has seen its error, and knows best what that error means.
    if step.origin() == Origin::ThisRun && !step.work().is_in_doubt() {
        return Restriction::None;
    }

    // The handler has called the step, so it has not overlooked it. But it has not seen the outcome of a cancelled
    // call, or of an earlier attempt's call.
    if step.has_begun() {
        return Restriction::WarnOnly;
    }

    if step.is_finished() {
        restriction_of_finished(step, role, reasons)
    } else {
        restriction_of_unfinished(step, role)
    }
}

/// Returns the restriction of an earlier attempt's finished step whose result this attempt has not asked for.
fn restriction_of_finished(step: &Step, role: Role, reasons: ReasonsToOmit) -> Restriction {
    // The loop may cover only the remaining items.
    if step.is_item() && reasons.has_entered_loop {
        return Restriction::None;
    }
    if is_superseded_given(step, role, reasons) {
        return if reasons.recovery_has_own_step { Restriction::WarnOnly } else { Restriction::BlocksErrors };
    }

    // Correct programs omit these steps too, so their success looks the same as a success that ignores a charge.
    let may_be_omitted = step.visit() == Visit::Covered || step.is_item() || reasons.ignores_steps;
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
///
/// For example, a function that finds "ship" finished need not look at the "charge" before it.
pub(super) fn is_superseded(view: &View<'_>, index: usize) -> bool {
    is_superseded_given(&view.steps[index], view.role, ReasonsToOmit::for_step(view, index))
}

fn is_superseded_given(step: &Step, role: Role, reasons: ReasonsToOmit) -> bool {
    // A concurrent step may still have been running when the later step began.
    let precedes_reached_step = reasons.has_reached_later_step && !step.has_flag(Flag::Concurrent);
    role.may_compensate() && step.is_finished() && precedes_reached_step
}

/// Returns whether a `recover` function that has omitted a step may wrongly report that nothing was charged.
///
/// That is so if it ends with an error. It is also so if it has asked for a step that the record does not have, because
/// it may know the charge by another name.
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
        let index = journal.steps.index_or_add(step.name());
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
                let bars_errors = restriction_given(&step, role, ReasonsToOmit::default()) >= Restriction::BlocksErrors;
                assert_eq!(bars_errors, step.stored().may_have_taken_effect(), "{role:?}, {step:?}");
            }
        }
    }

    #[test]
    fn nothing_excuses_an_unfinished_step_except_skipping_it() {
        let reasons = ReasonsToOmit {
            has_entered_loop: true,
            has_reached_later_step: true,
            ignores_steps: true,
            recovery_has_own_step: true,
        };
        for step in all().filter(|step| !step.is_finished() && step.stored().may_have_taken_effect()) {
            for role in ROLES {
                let is_excused = restriction_given(&step, role, reasons) == Restriction::None;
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
