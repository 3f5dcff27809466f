//! Merges the step list and the [receipts](../../../ARCHITECTURE.md#glossary) of a record into the journal's steps.
//!
//! A rerun merges what earlier attempts have left. A run also merges the receipts of its own commits, which finish only
//! in this way, and the steps of a retry that held the record while the run was paused. So the journal may already have
//! a step that it reads. A step that has finished in either version stays finished.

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
    record.note_list_found();
    for other in list {
        merge_step(other, steps, mode);
    }
}

/// Merges one receipt, which has a commit's result and may name other steps.
pub(super) fn merge_receipt(mut receipt: Vec<StoredStep>, steps: &mut Table, record: &mut RecordState, mode: Mode) {
    // The first result in a receipt is that of its own commit.
    let Some(commit) = receipt.iter_mut().find(|step| step.is_finished()) else { return };
    record.note_receipt_found();

    // The step finished when its transaction committed, and other steps may have finished since the receipt was
    // encoded.
    commit.order = Some(steps.next_order());
    let commit_name = commit.name.clone();

    // Drop the calls that an operator has retracted since the receipt named them.
    receipt.retain(|other| other.is_finished() || !steps.get(&other.name).is_some_and(Step::is_retracted_by_operator));
    for other in receipt {
        merge_step(other, steps, mode);
    }

    let commit = steps.get_or_add(&commit_name);
    if !commit.stored().is_void {
        commit.set_saved(Saved::InReceipt);
    } else if commit.has_begun() {
        // Only the step list can mark a result as void, so a void result still has to be written there.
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
    let index = steps.add(&other.name);

    // While the store says that the step has sent nothing, its intent has to be recorded again.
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
    // Only plain work can share its record with another run. Resumable work already knows every call of this step.
    if mode == Mode::Plain && !is_unsent && other.may_have_taken_effect() {
        steps[index].set_sent(Sent::Earlier);
    }

    // While the store says that another run's step has sent nothing, its intent has to be recorded again.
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

/// Notes that another run has started a step. This attempt has to replay that step, unless it is an item.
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

    // An operator can still retract a settled step, whose age then counts from its first call.
    if other.flags.has(Flag::Settled) {
        steps[index].set_start_time(other.begun_at);
    }
}
