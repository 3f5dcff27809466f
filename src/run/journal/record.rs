//! What a running handler knows about its *step list*, in which the key's record keeps its named calls (its *steps*).
//!
//! Each write replaces the whole list, which causes two problems:
//!
//! * Steps can finish while a write is under way, and must not count as saved when it is confirmed. So the engine takes
//!   a [`Snapshot`] together with the encoded list, and reports the write's outcome with that snapshot.
//! * A write that has timed out may still reach the store, and replace a newer list. So each list has a version, by
//!   which some stores ignore a late write. Not all stores do, so no newer result counts as saved after a timeout.
//!
//! The result of a named database transaction is normally not in the list. It is in a *receipt*, which is a row that
//! the transaction itself has inserted.

use super::{decisions::Decisions, state::Saved, step::Step, table::Table};
use crate::{response::StoredResponse, store::steps::Owner};

/// What one run has learned from its reads and writes of the step list.
#[derive(Debug)]
pub(super) struct RecordState {
    content: Content,
    /// Whether the latest write has failed, so it may still arrive.
    has_failed_write: bool,
    /// The number of results in the first write that has timed out, if one has.
    ///
    /// In a store that ignores the list's version, that write may still overwrite a later one, so this run cannot
    /// safely start another step. The next attempt is safe, because the store rejects the writes of a former owner.
    results_in_timed_out_write: Option<usize>,
    /// Whether a result may be in a receipt.
    has_receipts: bool,
    /// Whether the list repeats the results of all receipts, because the store may lose those.
    lists_all_receipts: bool,
}

/// What the store has about the steps of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    /// The steps of earlier attempts still have to be read.
    Unread,
    Nothing,
    /// The store has a step list or a receipt, which shows that the key has started something.
    Something,
}

/// What one write of the step list contains.
pub(in crate::run) struct Snapshot {
    step_count: usize,
    result_count: usize,
    /// The results that the store had not confirmed before this write.
    new_results: Vec<NewResult>,
}

/// A result in a write, and whether it was marked as unusable (void) when that write was encoded.
struct NewResult {
    index: usize,
    is_void: bool,
}

impl Snapshot {
    pub(super) fn of(steps: &Table, decisions: &Decisions) -> Self {
        let new_results = steps
            .indices()
            .filter(|&index| steps[index].saved() == Saved::NotYet)
            .map(|index| NewResult { index, is_void: steps[index].stored().is_void })
            .collect();
        Self { step_count: steps.len(), result_count: result_count(steps, decisions), new_results }
    }
}

impl RecordState {
    pub(super) fn new(is_rerun: bool) -> Self {
        Self {
            content: if is_rerun { Content::Unread } else { Content::Nothing },
            has_failed_write: false,
            results_in_timed_out_write: None,
            has_receipts: false,
            lists_all_receipts: false,
        }
    }

    /// Notes that the record was read, whatever it contained.
    pub(super) fn mark_as_read(&mut self) {
        if self.content == Content::Unread {
            self.content = Content::Nothing;
        }
    }

    pub(super) fn mark_list_found(&mut self) {
        self.content = Content::Something;
    }

    pub(super) fn mark_receipt_found(&mut self) {
        self.content = Content::Something;
        self.has_receipts = true;
    }

    /// Makes each later write contain the results of all receipts too.
    pub(super) fn list_all_receipts(&mut self) {
        self.lists_all_receipts = true;
    }

    /// Encodes the step list for the next write.
    pub(super) fn encode(&self, steps: &mut Table, decisions: &Decisions, owner: Option<&Owner>) -> StoredResponse {
        // A step whose result is in a receipt is normally listed only if a step without a receipt has finished after
        // it, to preserve their order. So a long series of transactions does not make the list grow.
        let last_listed_order = if self.has_receipts { highest_order_outside_receipts(steps) } else { None };
        let is_listed = |step: &Step| {
            self.lists_all_receipts || step.saved() != Saved::InReceipt || step.stored().order < last_listed_order
        };

        // The version lets a store ignore a late write. Both counts only grow, also from one attempt to the next.
        let version = steps.len() + result_count(steps, decisions);
        let version = u32::try_from(version).unwrap_or(u32::MAX);

        steps.update_list(is_listed).encode(Some(version), owner)
    }

    /// Marks what a write contained as saved, after the store has confirmed that write.
    pub(super) fn confirm_write(&mut self, written: &Snapshot, steps: &mut Table) {
        self.content = Content::Something;
        self.has_failed_write = false;

        // A write that has timed out may still arrive, and replace this list with one that lacks the newer results.
        if self.results_in_timed_out_write.is_some_and(|count| count != written.result_count) {
            return;
        }

        steps.mark_recorded_before(written.step_count);
        for result in &written.new_results {
            // A result that was voided during the write has to be written again.
            let step = &mut steps[result.index];
            if step.stored().is_void == result.is_void {
                step.set_saved(Saved::InList);
            }
        }
    }

    /// Notes that a write has failed, although it may still reach the store.
    pub(super) fn mark_write_failed(&mut self, written: &Snapshot, has_timed_out: bool) {
        self.has_failed_write = true;
        if has_timed_out {
            self.results_in_timed_out_write.get_or_insert(written.result_count);
        }
    }

    pub(super) fn is_unread(&self) -> bool {
        self.content == Content::Unread
    }

    /// Returns whether the store is known to have a step list or a receipt for this key.
    pub(super) fn shows_progress(&self) -> bool {
        self.content == Content::Something
    }

    pub(super) fn has_failed_write(&self) -> bool {
        self.has_failed_write
    }

    pub(super) fn has_timed_out_write(&self) -> bool {
        self.results_in_timed_out_write.is_some()
    }
}

/// Returns the number of finished steps, apart from the values of `Attempt::decide` that nothing depends on yet. A
/// write shows those as unfinished.
fn result_count(steps: &Table, decisions: &Decisions) -> usize {
    steps.finished_count() - decisions.tentative_count(steps)
}

/// Returns the highest number in the order of finishing among the steps whose results are not in receipts.
fn highest_order_outside_receipts(steps: &Table) -> Option<usize> {
    steps.iter().filter(|step| step.saved() != Saved::InReceipt).filter_map(|step| step.stored().order).max()
}
