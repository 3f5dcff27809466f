//! The journal's steps, their indexes, and a cache of their encoded list.
//!
//! Each write of a run contains all its steps. To avoid encoding them repeatedly in a long loop, the table tracks the
//! first step that was borrowed mutably, and encodes only from there.

use std::{
    collections::{BTreeSet, HashMap},
    ops::{Deref, Index, IndexMut},
};

use super::state::{Origin, Saved, Sent, Step};
use crate::store::{
    StoredStep,
    steps::{Flag, List},
};

#[derive(Debug, Default)]
pub(super) struct Table {
    /// In the order in which they began.
    steps: Vec<Step>,
    positions: HashMap<String, usize>,
    /// The positions of other runs' steps that are not items.
    pub(super) expected: BTreeSet<usize>,
    /// The positions of the steps whose current state is in neither the record's step list nor a receipt.
    pub(super) unnamed: BTreeSet<usize>,
    pub(super) finished: usize,
    highest_order: Option<usize>,
    /// The size of all results in bytes.
    pub(super) size: usize,
    list: List,
    /// For each step that has not changed since the list was encoded, whether it is in the list.
    listed: Vec<bool>,
}

impl Table {
    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.positions.get(name).copied()
    }

    /// Returns the position of the step with this name, and adds it if it is new.
    pub(super) fn add(&mut self, name: &str) -> usize {
        self.position(name).unwrap_or_else(|| {
            let index = self.steps.len();
            self.steps.push(Step::new(name, Origin::ThisRun));
            self.positions.insert(name.to_owned(), index);
            self.unnamed.insert(index);
            index
        })
    }

    /// Returns the next number in the order of finishing. A decision that was never saved leaves a gap in that order.
    pub(super) fn next_order(&self) -> usize {
        self.highest_order.map_or(0, |highest| highest + 1).max(self.finished)
    }

    pub(super) fn set_result(&mut self, index: usize, order: usize, result: Option<String>) {
        let stored = &self.steps[index].stored;
        self.finished += usize::from(!stored.is_finished());
        self.highest_order = self.highest_order.max(Some(order));
        self.size = self.size + result.as_ref().map_or(0, String::len) - stored.result().map_or(0, str::len);
        let Step { stored, sent, .. } = &mut self[index];
        stored.flags.take(Flag::Retracted);
        stored.order = Some(order);
        stored.result = result;
        stored.begun_at = None;
        *sent = Sent::Earlier;
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        self.listed.clear();
        self.steps.iter_mut()
    }

    /// Returns the list of the steps that `is_listed` accepts.
    pub(super) fn list(&mut self, is_listed: impl Fn(&Step) -> bool) -> &List {
        let unchanged = self.steps.iter().zip(&self.listed).take_while(|(step, was)| is_listed(step) == **was).count();
        self.listed.truncate(unchanged);
        self.list.truncate(self.listed.iter().filter(|was| **was).count());
        for step in &self.steps[unchanged..] {
            self.listed.push(is_listed(step));
            match step.saved {
                _ if !is_listed(step) => {}
                Saved::Tentative => self.list.push(&undecided(&step.stored)),
                _ => self.list.push(&step.stored),
            }
        }
        &self.list
    }
}

/// Returns a decision in its unfinished form, without its result.
fn undecided(decision: &StoredStep) -> StoredStep {
    let mut begun = StoredStep { within: decision.within.clone(), ..StoredStep::begun(&decision.name) };
    begun.flags.add(Flag::Receipt);
    begun
}

impl Deref for Table {
    type Target = [Step];

    fn deref(&self) -> &[Step] {
        &self.steps
    }
}

impl Index<usize> for Table {
    type Output = Step;

    fn index(&self, index: usize) -> &Step {
        &self.steps[index]
    }
}

impl IndexMut<usize> for Table {
    fn index_mut(&mut self, index: usize) -> &mut Step {
        self.listed.truncate(index);
        &mut self.steps[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::steps::{decode, encode};

    #[test]
    fn after_any_changes_the_list_is_the_one_that_is_encoded_anew() {
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..200 {
            let mut table = Table::default();
            for round in 0..30 {
                table.add(&format!("step \"{round}\""));
                let step = &mut table[rng.usize(..=round)];
                match rng.u8(..5) {
                    0 => {
                        step.stored.order = Some(round);
                        step.stored.result = Some("[1,\n2]".to_owned());
                    }
                    1 => step.stored.flags.add(Flag::Tolerated),
                    2 => step.saved = Saved::InReceipt,
                    3 => table.iter_mut().for_each(|step| step.stored.is_void ^= true),
                    _ => {}
                }
                let lists_all = rng.bool();
                let is_listed = |step: &Step| lists_all || step.saved != Saved::InReceipt;
                let anew = encode(table.iter().filter(|step| is_listed(step)).map(|step| &step.stored), None);
                assert_eq!(table.list(is_listed).encode(None, None), anew);
                assert_eq!(decode(&anew).unwrap().len(), table.iter().filter(|step| is_listed(step)).count());
            }
        }
    }
}
