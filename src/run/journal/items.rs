//! The rules for the [items](../../../ARCHITECTURE.md#glossary) of a loop.
//!
//! Items are independent of each other, so a failure in one item does not hold up the next. The calls inside one item
//! do depend on each other, as a handler's calls do. Otherwise one attempt could refund an order line that the next
//! attempt books. The other rules use these functions to tell the two cases apart.

use super::{
    call::Called,
    state::{Commit, Visit},
    step::Step,
    table::Table,
    view::View,
};
use crate::store::steps::Flag;

/// Returns the first of the `candidates` that `call` may depend on, because the two are not in different items.
pub(super) fn first_related_to(
    steps: &Table,
    call: &Called<'_>,
    candidates: impl Iterator<Item = usize>,
) -> Option<usize> {
    // There is usually no candidate, and then the search for the enclosing step can be avoided.
    let mut candidates = candidates.peekable();
    if candidates.peek().is_none() || !call.is_item {
        return candidates.next();
    }

    // The call's own step may not be in the table yet, so its iterations are found through the enclosing step.
    let enclosing = steps.iter().rposition(|step| step.name_hash() == call.within);
    let around_call: Vec<usize> = match enclosing {
        Some(enclosing) => iterations_around(steps, enclosing).collect(),
        None => Vec::new(),
    };

    candidates.find(|&candidate| {
        let around_candidate: Vec<usize> = iterations_around(steps, candidate).collect();
        let candidate_has_own_item = around_candidate.iter().any(|item| !around_call.contains(item));
        let call_has_own_item = call.is_iteration || around_call.iter().any(|item| !around_candidate.contains(item));
        let are_in_different_items = candidate_has_own_item && call_has_own_item;
        !are_in_different_items
    })
}

/// Returns whether `call` follows a failed transaction that may have committed. Transactions in other items do not
/// count.
pub(super) fn follows_commit_in_doubt(view: &View<'_>, call: &Called<'_>) -> bool {
    if call.is_iteration {
        return false;
    }

    let in_doubt = view.calls.without_result().filter(|&index| {
        let step = &view.steps[index];
        step.commit() == Commit::InDoubt && step.name() != call.name
    });
    first_related_to(view.steps, call, in_doubt).is_some()
}

/// Returns the first step that an earlier attempt started after this commit in the same item, and that this attempt has
/// not replayed. That step may have been a reaction to the commit's failure, such as a refund.
pub(super) fn reaction_in_same_item(steps: &Table, commit: usize) -> Option<usize> {
    let item = iterations_around(steps, commit).next()?;
    if item == commit {
        return None;
    }

    (commit + 1..steps.len()).find(|&later| {
        let step = &steps[later];
        step.visit() == Visit::Unseen && step.may_have_taken_effect() && steps.is_inside(later, item)
    })
}

/// Returns whether this step has failed, and an item around it has seen that failure and still finished.
pub(super) fn is_ignored_by_its_item(steps: &Table, index: usize) -> bool {
    let step = &steps[index];
    if step.is_finished() || step.has_flag(Flag::LeftOut) {
        return false;
    }
    steps.enclosing(index).any(|outer| is_item_that_ran_to_its_end(&steps[outer]))
}

fn is_item_that_ran_to_its_end(step: &Step) -> bool {
    // A decision is stored as an item too, and an item that an operator has settled has seen no failure.
    step.is_item() && step.is_finished() && !step.has_flag(Flag::Decision) && !step.has_flag(Flag::Settled)
}

/// Returns the indices of the loop iterations among a step and its enclosing steps, from the inside out.
fn iterations_around(steps: &Table, index: usize) -> impl Iterator<Item = usize> {
    steps.step_and_enclosing(index).filter(|&outer| steps[outer].is_iteration())
}
