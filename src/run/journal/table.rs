//! The named calls (*steps*) that all attempts of one handler have made, in the order in which they began.
//!
//! Steps are never removed, so the rest of the journal refers to a step by its index in the [`Table`]. A finished step
//! also has an *order*, which is its position in the order of finishing.
//!
//! A loop can have many steps, so the table keeps some derived data instead of searching for it:
//!
//! * The totals of the results. Only [`Table::set_result`] and [`Table::drop_largest_unsaved_result`] update them, so a
//!   running handler's results must change through those.
//! * The encoded list of steps, which each write to the store contains in full. It is encoded again only from the first
//!   step that may have changed. So borrow a step mutably only through `self[index]` or [`Table::iter_mut`], which
//!   invalidate the cache, and never through the field `steps`.
//!
//! An attempt *replays* a step by calling it again. It may omit *items*, which are the steps in a loop. A step's
//! *intent* is the entry that the store gets before the step starts. A *decision* is a step that only saves a value.

use std::{
    collections::{BTreeSet, HashMap},
    iter::successors,
    ops::{Index, IndexMut, Range},
    slice,
};

use super::{
    state::{Origin, Saved, Visit},
    step::Step,
};
use crate::store::{
    StoredStep,
    steps::{Flag, List},
};

/// The steps of all attempts, with their totals and a cache of their encoded list.
#[derive(Debug, Default)]
pub(super) struct Table {
    steps: Vec<Step>,
    indices_by_name: HashMap<String, usize>,
    /// The steps of other runs that are not items, and that this attempt is therefore expected to replay.
    expected: BTreeSet<usize>,
    /// The steps whose intent the store does not have yet.
    unrecorded: BTreeSet<usize>,
    finished_count: usize,
    /// The highest number in the order of finishing.
    highest_order: Option<usize>,
    /// The size of all results in bytes.
    results_size: usize,
    cached_list: List,
    /// For each step, whether it is in `cached_list`. This vector ends before the first step that may have changed
    /// since that list was encoded, so truncating it invalidates the cache.
    is_in_cached_list: Vec<bool>,
}

/// Finding and adding steps.
impl Table {
    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn indices(&self) -> Range<usize> {
        0..self.steps.len()
    }

    pub(super) fn iter(&self) -> slice::Iter<'_, Step> {
        self.steps.iter()
    }

    /// Returns all steps for changing them. The next write has to encode the whole list again.
    pub(super) fn iter_mut(&mut self) -> slice::IterMut<'_, Step> {
        self.is_in_cached_list.clear();
        self.steps.iter_mut()
    }

    pub(super) fn index_of(&self, name: &str) -> Option<usize> {
        self.indices_by_name.get(name).copied()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Step> {
        self.index_of(name).map(|index| &self.steps[index])
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Step> {
        let index = self.index_of(name)?;
        Some(&mut self[index])
    }

    pub(super) fn get_or_add(&mut self, name: &str) -> &mut Step {
        let index = self.index_or_add(name);
        &mut self[index]
    }

    /// Adds a step with this name unless the table already has one, and returns its index.
    pub(super) fn index_or_add(&mut self, name: &str) -> usize {
        if let Some(index) = self.index_of(name) {
            return index;
        }

        let index = self.steps.len();
        self.steps.push(Step::new(name, Origin::ThisRun));
        self.indices_by_name.insert(name.to_owned(), index);
        self.unrecorded.insert(index);
        index
    }

    /// Returns the indices of the steps inside whose closures a step was called, from the inside out.
    pub(super) fn enclosing(&self, index: usize) -> impl Iterator<Item = usize> {
        self.step_and_enclosing(index).skip(1)
    }

    /// Returns `index`, and then the indices of the steps that enclose that step, from the inside out.
    pub(super) fn step_and_enclosing(&self, index: usize) -> impl Iterator<Item = usize> {
        successors(Some(index), |&inner| self.steps[inner].find_enclosing(&self.steps[..inner]))
    }

    /// Returns whether the step `outer` encloses the step `inner`, directly or not.
    pub(super) fn is_inside(&self, inner: usize, outer: usize) -> bool {
        self.enclosing(inner).any(|index| index == outer)
    }
}

/// The steps that this attempt is expected to replay.
impl Table {
    pub(super) fn expect_replay(&mut self, index: usize) {
        self.expected.insert(index);
    }

    /// Returns the indices below `end` of the steps of other runs that are not items.
    pub(super) fn expected_before(&self, end: usize) -> impl Iterator<Item = usize> {
        self.expected.range(..end).copied()
    }

    /// Marks the steps that started and finished while the replayed step `outer` was running as [`Visit::Covered`].
    ///
    /// The closure of `outer` does not run again. It may have called these steps, so this attempt may never reach them.
    pub(super) fn cover_steps_during(&mut self, outer: usize) {
        let step = &self.steps[outer];
        let Some(outer_order) = step.stored().order else { return };
        // A step that failed first and finished later was not running all that time, so the steps in between were not
        // inside it. The same goes for a decision, which can be listed without its result at first.
        if step.has_begun() || step.has_flag(Flag::Tolerated) || step.is_decision() {
            return;
        }

        let started_later: Vec<usize> = self.expected.range(outer + 1..).copied().collect();
        for index in started_later {
            let step = &self.steps[index];
            let has_finished_earlier = step.stored().order.is_some_and(|order| order <= outer_order);
            if has_finished_earlier && !step.has_flag(Flag::LeftOut) {
                self[index].mark_visited(Visit::Covered);
            }
        }
    }
}

/// The steps whose intent the store does not have yet.
impl Table {
    /// Returns whether the table has this step, and the store lacks its intent.
    pub(super) fn is_unrecorded(&self, name: &str) -> bool {
        self.index_of(name).is_some_and(|index| self.unrecorded.contains(&index))
    }

    pub(super) fn unrecorded_before(&self, end: usize) -> impl Iterator<Item = usize> {
        self.unrecorded.range(..end).copied()
    }

    /// Notes that the store's version of a step is outdated, so its intent has to be recorded again.
    pub(super) fn mark_unrecorded(&mut self, index: usize) {
        self.unrecorded.insert(index);
    }

    pub(super) fn mark_recorded(&mut self, index: usize) {
        self.unrecorded.remove(&index);
    }

    pub(super) fn mark_recorded_before(&mut self, end: usize) {
        self.unrecorded = self.unrecorded.split_off(&end);
    }
}

/// Results and their totals.
impl Table {
    pub(super) fn finished_count(&self) -> usize {
        self.finished_count
    }

    /// Returns the size of all results in bytes.
    pub(super) fn results_size(&self) -> usize {
        self.results_size
    }

    /// Returns the next number in the order of finishing. A decision that was never saved leaves a gap in that order.
    pub(super) fn next_order(&self) -> usize {
        let after_highest = self.highest_order.map_or(0, |highest| highest + 1);
        after_highest.max(self.finished_count)
    }

    /// Finishes a step as number `order` in the order of finishing, or replaces its result.
    pub(super) fn set_result(&mut self, index: usize, order: usize, result: Option<String>) {
        let step = &self.steps[index];
        if !step.is_finished() {
            self.finished_count += 1;
        }
        self.highest_order = self.highest_order.max(Some(order));

        let old_size = step.stored().result().map_or(0, str::len);
        let new_size = result.as_ref().map_or(0, String::len);
        self.results_size = self.results_size + new_size - old_size;

        self[index].set_result(order, result);
    }

    /// Drops the largest result that is not saved yet, and returns whether there was one. Its step stays finished.
    pub(super) fn drop_largest_unsaved_result(&mut self) -> bool {
        // The work is about to act on an unsaved decision, so later attempts need that result.
        let largest = self
            .iter_mut()
            .filter(|step| step.saved() == Saved::NotYet && !step.is_decision())
            .max_by_key(|step| step.stored().result().map(str::len));
        let Some(result) = largest.and_then(Step::take_result) else { return false };

        self.results_size -= result.len();
        true
    }

    /// Brings the cached list up to date, so that it has the steps that `is_listed` accepts, and returns it.
    pub(super) fn update_list(&mut self, is_listed: impl Fn(&Step) -> bool) -> &List {
        // Keep the cached entries up to the first step that has changed, or that `is_listed` now judges differently.
        let cached = self.steps.iter().zip(&self.is_in_cached_list);
        let unchanged = cached.take_while(|&(step, &was_listed)| is_listed(step) == was_listed).count();
        self.is_in_cached_list.truncate(unchanged);
        let reusable_entries = self.is_in_cached_list.iter().filter(|&&was_listed| was_listed).count();
        self.cached_list.truncate(reusable_entries);

        // Encode the rest again.
        for step in &self.steps[unchanged..] {
            let is_in_list = is_listed(step);
            self.is_in_cached_list.push(is_in_list);
            if !is_in_list {
                continue;
            }
            if step.saved() == Saved::Tentative {
                self.cached_list.push(&as_unfinished_decision(step.stored()));
            } else {
                self.cached_list.push(step.stored());
            }
        }
        &self.cached_list
    }
}

/// Returns a decision without its result, as the step list shows it until something depends on it.
fn as_unfinished_decision(decision: &StoredStep) -> StoredStep {
    let mut unfinished = StoredStep { within: decision.within.clone(), ..StoredStep::begun(&decision.name) };
    // This flag says that a step has had no side effect unless it has finished.
    unfinished.flags.add(Flag::Receipt);
    unfinished
}

impl Index<usize> for Table {
    type Output = Step;

    fn index(&self, index: usize) -> &Step {
        &self.steps[index]
    }
}

impl IndexMut<usize> for Table {
    fn index_mut(&mut self, index: usize) -> &mut Step {
        // The caller may change the step, so the cached list is valid only up to it.
        self.is_in_cached_list.truncate(index);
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
                table.index_or_add(&format!("step \"{round}\""));
                let step = &mut table[rng.usize(..=round)];
                match rng.u8(..5) {
                    0 => step.set_result(round, Some("[1,\n2]".to_owned())),
                    1 => step.add_flag(Flag::Tolerated),
                    2 => step.set_saved(Saved::InReceipt),
                    3 => {
                        for step in table.iter_mut() {
                            step.stored_mut().is_void ^= true;
                        }
                    }
                    _ => {}
                }

                let lists_all = rng.bool();
                let is_listed = |step: &Step| lists_all || step.saved() != Saved::InReceipt;
                let anew = encode(table.iter().filter(|step| is_listed(step)).map(Step::stored), None);
                assert_eq!(table.update_list(is_listed).encode(None, None), anew);
                assert_eq!(decode(&anew).unwrap().len(), table.iter().filter(|step| is_listed(step)).count());
            }
        }
    }
}
