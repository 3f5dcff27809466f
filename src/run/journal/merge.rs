//! Merges what the store says about a handler's named calls (its *steps*) into the journal.
//!
//! The store has steps in two places. The key's record has a *step list*. In addition, each *commit* (a named database
//! transaction) inserts a *receipt*, which is a row with that commit's result and perhaps further steps.
//!
//! Merging happens in three situations:
//!
//! * A retry loads what earlier attempts have left.
//! * A run reads the receipt of its own commit. A commit finishes only in this way.
//! * A run was paused, a retry took its key over and gave up, and the first run has got the key back.
//!
//! So the journal may already have a step that it reads. A step that has finished in either version stays finished.
//!
//! A step is written to the list before it starts, and that entry is its *intent*. If the call then never happens, the
//! entry is marked as *unsent*. Throughout this file, `other` is the store's version of a step.

use super::{
    record::RecordState,
    state::{Origin, Saved, Sent, Visit},
    step::Step,
    table::Table,
};
use crate::{
    run::rules::mode::Mode,
    store::{StoredStep, steps::Flag},
};

/// Merges a record's step list.
pub(super) fn merge_list(list: Vec<StoredStep>, steps: &mut Table, record: &mut RecordState, mode: Mode) {
    record.mark_list_found();
    for other in list {
        merge_step(other, steps, mode);
    }
}

/// Merges one receipt, which has a commit's result and may name other steps.
pub(super) fn merge_receipt(mut receipt: Vec<StoredStep>, steps: &mut Table, record: &mut RecordState, mode: Mode) {
    // The first result in a receipt is that of its own commit.
    let Some(commit) = receipt.iter_mut().find(|step| step.is_finished()) else { return };
    record.mark_receipt_found();

    // The step finished when its transaction committed, and other steps may have finished since the receipt was
    // encoded.
    commit.order = Some(steps.next_order());
    let commit_name = commit.name.clone();

    // A receipt cannot be changed. If an operator has since declared that one of its unfinished steps had no effect,
    // the receipt's version of that step is outdated.
    receipt.retain(|other| other.is_finished() || !steps.get(&other.name).is_some_and(Step::is_retracted_by_operator));
    for other in receipt {
        merge_step(other, steps, mode);
    }

    let commit = steps.get_or_add(&commit_name);
    if !commit.stored().is_void {
        commit.set_saved(Saved::InReceipt);
    } else if commit.has_begun() {
        // This run has marked the result as unusable (void). Only the step list can say that, so it has to be written.
        commit.set_saved(Saved::NotYet);
    }
}

fn merge_step(other: StoredStep, steps: &mut Table, mode: Mode) {
    match steps.index_of(&other.name) {
        None => add_new_step(other, steps),
        Some(index) => update_known_step(index, other, steps, mode),
    }
}

/// Adds a step that only another run has called.
fn add_new_step(mut other: StoredStep, steps: &mut Table) {
    let index = steps.index_or_add(&other.name);

    // An unsent step stays unrecorded, so its intent is written again before it is called. Otherwise the store would
    // still say "unsent" after a crash during that call.
    let is_unsent = other.take_unsent();
    if !is_unsent {
        steps[index].set_sent(Sent::Earlier);
        steps.mark_recorded(index);
    }

    attribute_to_another_run(index, &other, steps);
    steps[index].init_from(&mut other);
    adopt_result(index, other, steps);
}

/// Combines a step that the journal already has with its version in the store.
fn update_known_step(index: usize, mut other: StoredStep, steps: &mut Table, mode: Mode) {
    let is_unsent = other.take_unsent();
    // The other run may have sent this step too. Only a run in plain mode gets its key back from another run. In
    // resumable mode, the journal already knows every call of this step.
    if mode == Mode::Plain && !is_unsent && other.may_have_taken_effect() {
        steps[index].set_sent(Sent::Earlier);
    }

    // As in `add_new_step`, a step that the store shows as unsent needs a new intent before it is called.
    let needs_new_intent = steps[index].origin() == Origin::AnotherRun && steps[index].sent() == Sent::Nothing;
    if !needs_new_intent {
        steps.mark_recorded(index);
    }

    steps[index].merge_result_status(&other);
    if steps[index].is_finished() {
        return;
    }

    if other.is_finished() {
        // Another run has finished the step, so this run's reaction to the failure of its own call is outdated.
        steps[index].forget_failed_call();
        if steps[index].visit() == Visit::Unseen {
            attribute_to_another_run(index, &other, steps);
        }
    }
    steps[index].merge_details(&mut other);
    adopt_result(index, other, steps);
}

/// Marks a step as started by another run. This attempt then has to call it again, unless it is an *item*, which is a
/// step in a loop.
fn attribute_to_another_run(index: usize, other: &StoredStep, steps: &mut Table) {
    steps[index].attribute_to_another_run();
    if !other.is_item {
        steps.expect_replay(index);
    }
}

/// Finishes a step if its version in the store has finished.
fn adopt_result(index: usize, other: StoredStep, steps: &mut Table) {
    let Some(order) = other.order else { return };
    steps.set_result(index, order, other.result);

    // `set_result` clears the start time. But an operator has entered this result, and can still withdraw it. The
    // step's age then counts from its first call again.
    if other.flags.has(Flag::Settled) {
        steps[index].set_start_time(other.begun_at);
    }
}
