//! The journal and the list of steps in the record.

use super::{Journal, Saved, Stage, Step};
use crate::{
    response::StoredResponse,
    store::{StoredStep, steps::encode},
};

/// What a write of the list contains.
pub(in crate::run::steps) struct Snapshot {
    steps: usize,
    finished: usize,
    /// The positions of the results that were not saved, and whether they were void.
    unsaved: Vec<(usize, bool)>,
}

impl Journal {
    /// Returns whether a step has finished, and the store has not confirmed that yet.
    pub(in crate::run::steps) fn is_unsaved(&self, name: &str) -> bool {
        self.find(name).is_some_and(|step| step.saved == Saved::NotYet)
    }

    pub(in crate::run::steps) fn has_unsaved(&self) -> bool {
        self.steps.iter().any(|step| step.saved == Saved::NotYet)
    }

    /// Returns what the record keeps, or `None` if it has to stay as it is. Unless `keeps_all` is set, steps that have
    /// only failed are not worth a write.
    pub(in crate::run::steps) fn encode(&self, keeps_all: bool) -> Option<StoredResponse> {
        let has_effect = |step: &Step| {
            step.stored.is_finished() || step.is_in_doubt || matches!(step.stage, Stage::Running | Stage::Delivered)
        };
        if self.is_incomplete || !(keeps_all || self.has_commit_in_doubt() || self.steps.iter().any(has_effect)) {
            return None;
        }
        // A receipt is listed only to show its place before a step, so the list does not grow with each of them.
        let in_list = self.steps.iter().filter(|step| step.saved != Saved::InReceipt);
        let last = in_list.filter_map(|step| step.stored.order).max();
        let is_listed = |step: &&Step| step.saved != Saved::InReceipt || step.stored.order < last;
        // Both numbers only grow, also from one attempt to the next.
        let version = u32::try_from(self.steps.len() + self.finished).unwrap_or(u32::MAX);
        Some(
            encode(self.steps.iter().filter(is_listed).map(|step| &step.stored), self.owner.as_ref())
                .with_version(version),
        )
    }

    pub(in crate::run::steps) fn snapshot(&self) -> Snapshot {
        let unsaved = self.steps.iter().enumerate().filter(|(_, step)| step.saved == Saved::NotYet);
        let unsaved = unsaved.map(|(index, step)| (index, step.stored.is_void)).collect();
        Snapshot { steps: self.steps.len(), finished: self.finished, unsaved }
    }

    pub(in crate::run::steps) fn mark_saved(&mut self, written: &Snapshot) {
        (self.is_in_record, self.has_failed_write) = (true, false);
        if self.unconfirmed.is_some_and(|finished| finished != written.finished) {
            return;
        }
        self.unnamed = self.unnamed.split_off(&written.steps);
        for &(index, was_void) in &written.unsaved {
            if self.steps[index].stored.is_void == was_void {
                self.steps[index].saved = Saved::InList;
            }
        }
    }

    pub(in crate::run::steps) fn mark_failed(&mut self, written: &Snapshot, has_timed_out: bool) {
        self.has_failed_write = true;
        self.unconfirmed = self.unconfirmed.or(has_timed_out.then_some(written.finished));
    }

    /// Drops the largest result that is not saved yet. Its step stays finished. Returns whether there was one.
    pub(in crate::run::steps) fn shrink(&mut self) -> bool {
        let unsaved = self.steps.iter_mut().filter(|step| step.saved == Saved::NotYet);
        let results = unsaved.map(|step| &mut step.stored.result);
        let dropped = results.max_by_key(|result| result.as_ref().map(String::len)).and_then(Option::take);
        dropped.inspect(|result| self.size -= result.len()).is_some()
    }

    /// Adds the steps of other runs. A step that has finished here or there stays finished.
    pub(in crate::run::steps) fn merge(&mut self, others: Vec<StoredStep>) {
        self.is_in_record = true;
        let missing = self.missing.len();
        for other in others {
            let index = self.position(&other.name);
            self.unnamed.remove(&index);
            let Step { stored, stage, .. } = &mut self.steps[index];
            stored.is_void |= other.is_void;
            if stored.is_finished() {
                continue;
            }
            stored.is_item = other.is_item;
            if stored.within.is_empty() || other.is_finished() && !other.within.is_empty() {
                stored.within = other.within;
            }
            if let Some(order) = other.order {
                if *stage == Stage::Unseen && !other.is_item && !self.is_recovery {
                    self.missing.insert((order, index));
                }
                self.set_result(index, order, other.result);
            }
        }
        if self.missing.len() > missing {
            for name in self.skipped.clone() {
                self.skip(&name);
            }
        }
    }
}
