//! Tells whether two of a handler's calls belong to the same iteration of a loop.
//!
//! A handler processes the lines of an order, each as an *item* with further named calls (*steps*) inside:
//!
//! ```text
//! item "line-1" ── commit "book-1" fails ── step "refund-1"
//! item "line-2" ── commit "book-2"
//! ```
//!
//! Items are independent, so the failure of "book-1" must not hold up "book-2". But "refund-1" may be a reaction to it.
//! If the next attempt simply repeated "book-1", that line could be both booked and refunded. The journal's other rules
//! use these functions to tell the two cases apart. A *commit* is a step that is a database transaction.
//!
//! `is_item` is true for everything in the example, and `is_iteration` only for the two lines themselves. Steps are
//! identified by their indices in the [`Table`], which are in the order in which they began.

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

    // Two calls are independent only if each is in an iteration that the other is not in. So a call after the loop
    // still depends on the items, and an item depends on the calls before the loop.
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
/// not come across. That step may have been a reaction to the commit's failure, such as a refund.
pub(super) fn reaction_in_same_item(steps: &Table, commit: usize) -> Option<usize> {
    let item = iterations_around(steps, commit).next()?;
    // The commit is a whole iteration, so its item has no other steps.
    if item == commit {
        return None;
    }

    (commit + 1..steps.len()).find(|&later| {
        let step = &steps[later];
        step.visit() == Visit::Unseen && step.may_have_taken_effect() && steps.is_inside(later, item)
    })
}

/// Returns whether this step has failed, and an item around it has seen that failure and still finished.
///
/// `Flag::LeftOut` means that the enclosing closure finished without calling the step, so it has seen no failure.
pub(super) fn is_ignored_by_its_item(steps: &Table, index: usize) -> bool {
    let step = &steps[index];
    if step.is_finished() || step.has_flag(Flag::LeftOut) {
        return false;
    }
    steps.enclosing(index).any(|outer| is_item_that_ran_to_its_end(&steps[outer]))
}

fn is_item_that_ran_to_its_end(step: &Step) -> bool {
    // Two other things look like a finished item: a value saved by `Attempt::decide`, and an item whose result an
    // operator has entered. Neither is a loop body that has run to its end.
    step.is_item() && step.is_finished() && !step.has_flag(Flag::Decision) && !step.has_flag(Flag::Settled)
}

/// Returns the indices of the loop iterations among a step and its enclosing steps, from the inside out.
fn iterations_around(steps: &Table, index: usize) -> impl Iterator<Item = usize> {
    steps.step_and_enclosing(index).filter(|&outer| steps[outer].is_iteration())
}
