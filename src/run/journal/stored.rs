//! Encodes the journal as the record's step list, and merges stored lists into it.

use super::{Journal, Origin, Saved, Sent, Step, Visit, Work};
use crate::{
    response::StoredResponse,
    run::rules::{final_write::Effects, mode::Mode},
    store::{StoredStep, steps::Flag},
};

/// What a run knows about the list in its record.
#[derive(Debug)]
pub(super) struct Record {
    content: Content,
    /// Whether the latest write has failed, so it may still arrive.
    has_failed_write: bool,
    /// The number of finished steps in a write that timed out. In a store that does not version step lists, that write
    /// may still arrive and overwrite a later one, so this run cannot safely start another step. The next attempt is
    /// safe, because it has a different fencing token.
    unconfirmed: Option<usize>,
    /// Whether the list repeats the receipts, because the store may lose them.
    lists_receipts: bool,
    /// Whether a result may be in a receipt.
    pub(super) has_receipts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    /// The steps of earlier attempts still have to be read.
    Unread,
    Nothing,
    /// The store shows that this key has started something.
    Something,
}

impl Record {
    pub(super) fn new(is_rerun: bool) -> Self {
        let content = if is_rerun { Content::Unread } else { Content::Nothing };
        Self { content, has_failed_write: false, unconfirmed: None, lists_receipts: false, has_receipts: false }
    }
}

/// What a write of the list contains.
pub(in crate::run) struct Snapshot {
    steps: usize,
    finished: usize,
    /// The positions of the results that were not saved, and whether they were void.
    unsaved: Vec<(usize, bool)>,
}

impl Journal {
    pub(in crate::run) fn is_unread(&self) -> bool {
        self.record.content == Content::Unread
    }

    pub(in crate::run) fn is_in_record(&self) -> bool {
        self.record.content == Content::Something
    }

    pub(in crate::run) fn has_failed_write(&self) -> bool {
        self.record.has_failed_write
    }

    pub(in crate::run) fn has_unconfirmed_write(&self) -> bool {
        self.record.unconfirmed.is_some()
    }

    /// Makes each later write of the list contain the results of the receipts too.
    pub(in crate::run) fn list_receipts(&mut self) {
        self.record.lists_receipts = true;
    }

    /// Returns whether a step has finished, and the store has not confirmed that yet.
    pub(in crate::run) fn is_unsaved(&self, name: &str) -> bool {
        self.steps.position(name).is_some_and(|index| self.steps[index].saved == Saved::NotYet)
    }

    pub(in crate::run) fn has_unsaved(&self) -> bool {
        self.steps.iter().any(|step| step.saved == Saved::NotYet)
    }

    /// Returns the step list to write, or `None` if the stored list must not change. Unless `keeps_all` is set, steps
    /// that have only failed do not justify a write.
    pub(in crate::run) fn encode(&mut self, keeps_all: bool) -> Option<StoredResponse> {
        if self.is_unread() || !(keeps_all || self.steps.iter().any(|step| step.effects() > Effects::None)) {
            return None;
        }
        // A receipt is listed only to show that it precedes a step, so the list does not grow with every receipt.
        let in_list = self.steps.iter().filter(|step| step.saved != Saved::InReceipt);
        let last = if self.record.has_receipts { in_list.filter_map(|step| step.stored.order).max() } else { None };
        let lists_all = self.record.lists_receipts;
        let is_listed = |step: &Step| lists_all || step.saved != Saved::InReceipt || step.stored.order < last;
        // Both numbers only grow, also from one attempt to the next.
        let version = u32::try_from(self.steps.len() + self.listed_results()).unwrap_or(u32::MAX);
        Some(self.steps.list(is_listed).encode(Some(version), self.owner.as_ref()))
    }

    /// Prepares the final write by flagging the steps that have sent nothing. An earlier write must not carry that
    /// flag, because it could arrive after the step has been sent, and the key could then be released.
    pub(in crate::run) fn flag_unsent(&mut self) {
        let is_unsent = |step: &&mut Step| step.sent == Sent::Nothing && step.stored.is_in_doubt();
        self.steps.iter_mut().filter(is_unsent).for_each(|step| step.stored.mark_unsent());
    }

    fn listed_results(&self) -> usize {
        self.steps.finished - self.tentative_decisions().count()
    }

    pub(in crate::run) fn snapshot(&self) -> Snapshot {
        let unsaved = self.steps.iter().enumerate().filter(|(_, step)| step.saved == Saved::NotYet);
        let unsaved = unsaved.map(|(index, step)| (index, step.stored.is_void)).collect();
        Snapshot { steps: self.steps.len(), finished: self.listed_results(), unsaved }
    }

    pub(in crate::run) fn note_saved(&mut self, written: &Snapshot) {
        self.record.content = Content::Something;
        self.record.has_failed_write = false;
        if self.record.unconfirmed.is_some_and(|finished| finished != written.finished) {
            return;
        }
        self.steps.unnamed = self.steps.unnamed.split_off(&written.steps);
        for &(index, was_void) in &written.unsaved {
            if self.steps[index].stored.is_void == was_void {
                self.steps[index].saved = Saved::InList;
            }
        }
    }

    pub(in crate::run) fn note_failed_write(&mut self, written: &Snapshot, has_timed_out: bool) {
        self.record.has_failed_write = true;
        self.record.unconfirmed = self.record.unconfirmed.or(has_timed_out.then_some(written.finished));
    }

    /// Drops the largest result that is not saved yet. Its step stays finished. Returns whether there was one.
    pub(in crate::run) fn shrink(&mut self) -> bool {
        // Never drop a decision: the work is about to act on it, so later attempts need its result.
        let unsaved = self.steps.iter_mut().filter(|step| step.saved == Saved::NotYet && !step.is_decision());
        let results = unsaved.map(|step| &mut step.stored.result);
        let dropped = results.max_by_key(|result| result.as_ref().map(String::len)).and_then(Option::take);
        dropped.inspect(|result| self.steps.size -= result.len()).is_some()
    }

    /// Adds what the record has: its list, if there is one, and its receipts.
    pub(in crate::run) fn merge_record(&mut self, list: Option<Vec<StoredStep>>, receipts: Vec<Vec<StoredStep>>) {
        if self.is_unread() {
            self.record.content = Content::Nothing;
        }
        list.into_iter().for_each(|list| self.merge(list));
        self.merge_receipts(receipts);
        for name in self.calls.skipped.clone() {
            self.skip(&name);
        }
    }

    /// Notes that the earlier attempts' unfinished steps started no later than `latest`. Steps that an earlier version
    /// of this crate wrote without a time count as started at `unknown`.
    pub(in crate::run) fn date(&mut self, latest: u64, unknown: Option<u64>) {
        let is_begun = |step: &&mut Step| step.origin == Origin::AnotherRun && step.sent != Sent::Nothing;
        for step in self.steps.iter_mut().filter(is_begun).filter(|step| !step.stored.is_finished()) {
            step.stored.begun_at = Some(step.stored.begun_at.or(unknown).unwrap_or(latest).min(latest));
        }
    }

    /// Adds the steps of other runs. A step that has finished in either list stays finished.
    pub(super) fn merge(&mut self, others: Vec<StoredStep>) {
        self.record.content = Content::Something;
        for mut other in others {
            let is_new = self.steps.position(&other.name).is_none();
            let index = self.steps.add(&other.name);
            let is_unsent = other.take_unsent();
            let step = &mut self.steps[index];
            // Resumable work never shares its record with another run, so any step that it already knows is its own.
            if !is_unsent && (is_new || self.mode != Mode::Resumable && other.may_have_taken_effect()) {
                step.sent = Sent::Earlier;
            }
            // While the list says that the step has sent nothing, its intent has to be recorded again.
            if step.sent != Sent::Nothing || step.origin == Origin::ThisRun && !is_new {
                self.steps.unnamed.remove(&index);
            }
            let step = &mut self.steps[index];
            step.stored.is_void |= other.is_void;
            step.was_optional |= is_new && other.flags.has(Flag::Tolerated);
            if step.is_decision() && other.is_finished() && !step.stored.is_void {
                step.saved = Saved::InList;
            }
            if step.stored.is_finished() {
                continue;
            }
            // Another run has finished the step, so this run's reaction to the failure of its own call is outdated.
            let is_overtaken = other.is_finished() && step.work == Work::Returned;
            if is_overtaken && step.visit == Visit::Called {
                step.visit = Visit::Unseen;
                step.work = Work::NotBegun;
            }
            if is_new || other.is_finished() && step.visit == Visit::Unseen {
                step.origin = Origin::AnotherRun;
                self.steps.expected.extend((!other.is_item).then_some(index));
            }
            let stored = &mut self.steps[index].stored;
            let is_receipt = other.flags.has(Flag::Receipt) && (is_new || stored.flags.has(Flag::Receipt));
            stored.flags.add_all(other.flags);
            if !is_receipt {
                stored.flags.take(Flag::Receipt);
            }
            stored.begun_at = stored.begun_at.into_iter().chain(other.begun_at).min();
            stored.is_item = other.is_item;
            if stored.within.is_empty() || other.is_finished() && !other.within.is_empty() {
                stored.within = other.within;
            }
            if let Some(order) = other.order {
                self.steps.set_result(index, order, other.result);
                // An operator can still retract it.
                self.steps[index].stored.begun_at = other.begun_at.filter(|_| other.flags.has(Flag::Settled));
            }
        }
    }
}
