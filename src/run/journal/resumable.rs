//! The rules for a *resumable* handler, which makes all its side effects in named calls (*steps*) with saved results.
//!
//! A retry of such a handler repeats no side effect, so it is always safe to discard a response. That allows two strict
//! rules:
//!
//! * **No new step starts after a call has failed** ([`blocking_failure`]). Suppose that "card" times out, and the
//!   handler falls back to "wallet". The next attempt may see "card" succeed, and the customer has paid twice. The
//!   handler has to repeat the failed call, or declare it optional by skipping it.
//! * **No response is stored while a step is unresolved** ([`restriction`]). A step is *unresolved* if its call has
//!   failed, or if an earlier attempt started it and this one has neither called nor skipped it. A stored response is
//!   final, so nothing would ever book or refund that charge.
//!
//! Both rules are relaxed for *items*, the steps in a loop. Items are independent of each other, and a retry may loop
//! over the remaining ones only. A *decision* is a step that only saves a value.
//!
//! [`unresolved`](super::unresolved) combines the restrictions of all steps.

use std::collections::BTreeSet;

use super::{
    call::{Called, Effect},
    items,
    state::{Commit, Origin, Visit},
    step::Step,
    view::View,
};
use crate::{
    run::rules::final_write::{Effects, Restriction},
    store::steps::Flag,
};

/// Returns the index of a failed call of this attempt that has to be repeated or skipped before `call` may start.
///
/// `own_index` is the index of the called step, if the journal already has it.
pub(super) fn blocking_failure(view: &View<'_>, call: &Called<'_>, own_index: Option<usize>) -> Option<usize> {
    // A failure blocks only new side effects, so a decision or a repeated step need not wait.
    let is_repeat = own_index.is_some_and(|index| was_started_before(&view.steps[index]));
    if call.effect == Effect::Never || is_repeat {
        return None;
    }
    items::first_related_to(view.steps, call, failed_calls(view))
}

/// Returns whether any attempt has already been allowed to start this step.
fn was_started_before(step: &Step) -> bool {
    // This run may have prepared the step's entry in the record, and not have begun its closure yet.
    let has_intent_of_this_run = step.origin() == Origin::ThisRun && step.stored().may_have_taken_effect();
    step.has_begun() || has_intent_of_this_run || step.may_have_taken_effect() || step.is_decision()
}

/// Returns whether this item is about to start after another call has failed, so that it may be a fallback.
pub(super) fn may_be_fallback(view: &View<'_>, index: usize) -> bool {
    view.steps[index].is_item() && failed_calls(view).any(|failed| failed != index)
}

/// Returns the indices of the calls whose work has failed in this attempt, and that still matter to the work.
fn failed_calls(view: &View<'_>) -> impl Iterator<Item = usize> {
    view.calls
        .without_result()
        .filter(|&index| view.steps[index].is_open() && !view.is_in_replayed_or_skipped_step(index))
}

/// Returns the index of a call that the engine has failed, for example with a store error, and that `call` may be a
/// reaction to.
///
/// Such a failure is only logged, because correct programs continue past it too, as in another branch of a join.
pub(super) fn ignored_engine_failure(view: &View<'_>, call: &Called<'_>) -> Option<usize> {
    // The names come in no particular order, and the set sorts them by when their steps began.
    let failed: BTreeSet<usize> = view
        .calls
        .engine_failures()
        .filter(|&name| name != call.name && !view.path.has_skipped(name))
        .filter_map(|name| view.steps.index_of(name))
        .collect();

    let candidates = failed.into_iter().filter(|&index| !view.is_in_replayed_or_skipped_step(index));
    items::first_related_to(view.steps, call, candidates)
}

/// Returns the restriction that a step puts on the attempt. `has_entered_loop` says whether the attempt has called any
/// item.
pub(super) fn restriction(step: &Step, has_entered_loop: bool) -> Restriction {
    // This attempt has called the step, and that call has failed or is still running.
    if step.is_open() {
        return Restriction::BlocksAll;
    }
    if step.visit().is_skipped_or_delivered() || !step.may_have_taken_effect() {
        return Restriction::None;
    }
    // An earlier attempt has left the step with an unknown outcome.
    if !step.is_finished() {
        return Restriction::BlocksAll;
    }

    // The step has finished, so the only question is whether this attempt has taken its result into account.
    if step.visit().is_seen_by_handler() {
        Restriction::None
    } else if step.is_item() {
        restriction_of_omitted_item(step, has_entered_loop)
    } else if step.visit() == Visit::Covered {
        // The step ran during another step whose saved result this attempt has used, so it may be part of that step.
        Restriction::BlocksErrors
    } else {
        Restriction::BlocksAll
    }
}

/// Returns the restriction of a finished item that this attempt has not replayed.
fn restriction_of_omitted_item(item: &Step, has_entered_loop: bool) -> Restriction {
    // Perhaps no item was left to process, so a success is plausible. But an error may have come before the loop.
    if !has_entered_loop {
        return Restriction::BlocksErrors;
    }

    // The loop may process only the remaining items, which is fine. But if this item started after another had failed,
    // the loop may try alternatives until one succeeds. Two of them may then have taken effect.
    if item.has_flag(Flag::AfterFailure) { Restriction::WarnOnly } else { Restriction::None }
}

/// Returns what the engine knows about a step's side effects. A step does not count if it has ended without a side
/// effect, or if the work has skipped it without a result.
pub(super) fn effects(step: &Step) -> Effects {
    let is_skipped_without_result = step.visit() == Visit::Skipped && !step.is_finished();
    let is_harmless = is_skipped_without_result || !step.may_have_taken_effect();
    let may_still_take_effect = step.work().is_running() || step.commit() == Commit::InDoubt;

    if is_harmless && !may_still_take_effect { Effects::None } else { step.effects() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::journal::{state::WorkEnd, step::tests::all};

    #[test]
    fn no_response_is_final_over_an_unfinished_step() {
        for mut step in all().filter(|step| !step.is_finished() && step.visit() < Visit::Skipped) {
            let expected =
                if step.stored().may_have_taken_effect() { Restriction::BlocksAll } else { Restriction::None };
            assert_eq!(restriction(&step, true), expected, "{step:?}");

            step.begin(Effect::AnyTime);
            step.end(WorkEnd::Returned);
            assert_eq!(restriction(&step, true), Restriction::BlocksAll, "{step:?}");
        }
    }
}
