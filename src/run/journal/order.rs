//! Makes a retry go through the calls of earlier attempts before it starts new ones.
//!
//! Attempt 1 pays with the named call (the *step*) "card", and dies. Attempt 2 takes another branch, and calls
//! "wallet". If that started, the customer would pay twice. A step that a deployment has renamed looks just the same.
//! So a new step waits until this attempt has *replayed* the earlier steps, by calling them again, or has skipped them.
//! Until then, those steps are *unresolved*. Waiting helps because a concurrent task may be about to replay them.
//!
//! | the call is                                      | it waits for                                     |
//! | ------------------------------------------------ | ------------------------------------------------ |
//! | a *decision*, which only saves a value           | nothing                                          |
//! | an *item* (a step in a loop) other than a commit | nothing, because items may come in any order     |
//! | a new step, or one that was never sent           | the steps of earlier attempts                    |
//! | an unfinished *commit* (a database transaction)  | the steps before it, or all of them if it failed |
//! | any other step of an earlier attempt             | nothing, because this call is its replay         |
//!
//! These rules apply in both modes. They only name the awaited step: `steps::begin` does the waiting, and fails the
//! call after a few seconds. Where waiting would block correct programs, the step starts anyway, and [`overtaken_by`]
//! gives the reason for a warning. Steps are identified by their indices, which are in the order in which they began.

use super::{
    call::{Called, Effect},
    items, plain,
    state::{Origin, Sent, Visit},
    step::Step,
    unresolved,
    view::View,
};
use crate::{run::rules::mode::Role, store::steps::Flag};

/// Returns the step of an earlier attempt that `call` has to wait for.
///
/// `own_index` is the index of the called step, if the journal already has it.
pub(super) fn awaited_by(view: &View<'_>, call: &Called<'_>, own_index: Option<usize>) -> Option<usize> {
    let may_start_at_once = match call.effect {
        Effect::Never => true,
        Effect::AnyTime => call.is_item,
        // A transaction must not commit while a step is unresolved, so it waits even if it is an item.
        Effect::WithCommit => false,
    };
    if may_start_at_once {
        return None;
    }

    let Some(own_index) = own_index else { return first_awaited(view) };
    let own_step = &view.steps[own_index];

    let counts_as_new = own_step.is_unsent() || is_commit_to_retry(own_step);
    if counts_as_new {
        // A step's closure can call further steps. It can replay those only after it has started, so it must not wait
        // for them. The same goes for the steps inside a concurrent call that is about to start, or the two calls would
        // wait for each other.
        let is_being_entered = |outer: usize| outer == own_index || view.calls.is_reentered(outer);
        return awaited_before(view, view.steps.len())
            .find(|&index| !view.steps.enclosing(index).any(is_being_entered));
    }

    if call.effect == Effect::WithCommit && !own_step.is_finished() {
        return awaited_before(view, own_index).next();
    }
    None
}

/// Returns the first step of an earlier attempt that a new step has to wait for.
pub(super) fn first_awaited(view: &View<'_>) -> Option<usize> {
    awaited_before(view, view.steps.len()).next()
}

/// Returns the steps with an index below `end` that a new step has to wait for.
fn awaited_before(view: &View<'_>, end: usize) -> impl Iterator<Item = usize> {
    view.steps
        .expected_before(end)
        .filter(|&index| is_awaited(view, index) && !view.is_in_replayed_or_skipped_step(index))
}

/// Returns whether the step with this index holds up new steps.
fn is_awaited(view: &View<'_>, index: usize) -> bool {
    let step = &view.steps[index];
    if is_dealt_with(step, view.role) || step.is_item() || step.origin() == Origin::ThisRun {
        return false;
    }

    // A finished step holds them up unless a `recover` function has looked at a later step. An unfinished one does if
    // it may have had a side effect, unless its attempt has continued without it (`Flag::Tolerated`).
    if step.is_finished() {
        !plain::is_superseded(view, index)
    } else {
        step.may_have_taken_effect() && !step.has_flag(Flag::Tolerated)
    }
}

/// Returns whether this attempt has done enough with a step to let new steps start.
///
/// Merely reading a step is enough only for the functions that recover interrupted work. `recover_from` continues the
/// handler, so it still has to call an unfinished step. `recover` may do something else instead, such as a refund.
fn is_dealt_with(step: &Step, role: Role) -> bool {
    match step.visit() {
        Visit::Unseen => false,
        Visit::Read => match role {
            Role::Handler | Role::Keyless => false,
            Role::RecoverFrom { .. } => step.is_finished(),
            Role::Recover { .. } => true,
        },
        Visit::Covered | Visit::Called | Visit::Skipped | Visit::Delivered => true,
    }
}

/// Returns whether this is a transaction that failed in an earlier attempt, and has to wait as a new step does.
///
/// The steps after it may be a fallback for it, so it waits for those too. That does not apply if it ran concurrently
/// with other steps.
fn is_commit_to_retry(step: &Step) -> bool {
    let is_from_earlier_attempt = step.origin() == Origin::AnotherRun && !step.has_begun();
    let has_failed_without_effect = !step.is_finished() && !step.may_have_taken_effect();
    // If the work has continued without the transaction, `reaction_to` guards it instead.
    let is_tolerated = step.has_flag(Flag::Tolerated);

    is_from_earlier_attempt && has_failed_without_effect && !is_tolerated && !step.has_flag(Flag::Concurrent)
}

/// Returns an unresolved step that the step `own_index` has started without, although the two may be alternatives. The
/// engine logs that as a warning.
pub(super) fn overtaken_by(view: &View<'_>, own_index: usize) -> Option<usize> {
    let steps = view.steps;
    if !steps[own_index].is_item() {
        return (0..own_index).find(|&earlier| is_unseen_and_unresolved(view, earlier));
    }

    // The other items of a loop may come in any order, so only the awaited steps count for an item.
    //
    // An item that no attempt has sent before counts as new, so the steps after it may be alternatives to it too. That
    // does not hold if the work can continue without the item.
    let is_first_call = steps[own_index].sent() == Sent::Latest;
    let counts_as_new = is_first_call && !steps.step_and_enclosing(own_index).any(|index| steps[index].is_optional());
    if counts_as_new { first_awaited(view) } else { awaited_before(view, own_index).next() }
}

/// Returns a step with which an earlier attempt continued after this commit had failed.
///
/// For example, "book" failed and "refund" followed. While the refund is unresolved, the booking must not succeed.
pub(super) fn reaction_to(view: &View<'_>, commit: usize) -> Option<usize> {
    let steps = view.steps;
    if steps[commit].is_finished() || !steps[commit].has_flag(Flag::Tolerated) {
        return None;
    }

    if steps[commit].is_item() {
        // A resumable handler declares its optional calls, and a plain one does not. So in plain mode, an optional
        // commit and the step after it look the same as a failure and its refund, and have to be allowed.
        return if view.is_resumable() { items::reaction_in_same_item(steps, commit) } else { None };
    }

    (commit + 1..steps.len()).find(|&later| {
        // A loop that ran concurrently with the commit is no reaction to it, and neither is a step in its own closure.
        let is_in_other_branch = steps[later].is_item() && steps[later].has_flag(Flag::Concurrent);
        !is_in_other_branch && is_unseen_and_unresolved(view, later) && !steps.is_inside(later, commit)
    })
}

fn is_unseen_and_unresolved(view: &View<'_>, index: usize) -> bool {
    view.steps[index].visit() == Visit::Unseen && unresolved::restriction_of(view, index).blocks_errors()
}

/// Returns whether a concurrent step finished before the finished step `own_index`, and has not been replayed yet.
///
/// A handler may race two steps with `select!`. In a retry, both saved results are ready at once. The faster step has
/// to return first, so that the race has the same winner in each attempt.
pub(super) fn has_faster_rival(view: &View<'_>, own_index: usize) -> bool {
    let own_step = &view.steps[own_index];
    if !may_be_in_race(own_step) {
        return false;
    }

    view.steps.indices().any(|index| {
        let rival = &view.steps[index];
        let may_still_return = matches!(rival.visit(), Visit::Unseen | Visit::Covered | Visit::Called);
        let was_faster = rival.is_finished() && rival.stored().order < own_step.stored().order;
        may_still_return && was_faster && may_be_in_race(rival) && !view.is_in_replayed_or_skipped_step(index)
    })
}

fn may_be_in_race(step: &Step) -> bool {
    step.has_flag(Flag::Concurrent) && !step.is_item()
}
