//! Detects when plain work continues after a [step](../../../ARCHITECTURE.md#glossary) has failed.
//!
//! Resumable work has to declare that a call is optional, but plain work just carries on. So if a step starts after
//! another has failed, [`Reactions`] flags the failed step as [`Flag::Tolerated`]. A later attempt may then omit that
//! step. If that step is a commit, the reaction may have been a refund. So unless the commit is an item,
//! [`reaction_to`](super::order::reaction_to) keeps it from succeeding while the reaction is unresolved.
//!
//! A call in another branch of a join is no reaction. Such calls are recognized by [`Flag::Concurrent`].

use std::{collections::BTreeSet, mem};

use super::{calls::Calls, step::Step, table::Table};
use crate::store::steps::Flag;

/// The state that distinguishes a reaction to a failure, such as a refund, from a call in another branch of a join.
#[derive(Debug, Default)]
pub(super) struct Reactions {
    /// The indices of the steps that have failed, and that the work has not reacted to yet.
    just_failed: Vec<usize>,
    /// The indices of the items that were called, and have not ended.
    running_items: BTreeSet<usize>,
    /// The indices of the commits that have run concurrently with an item. Later items belong to that item's loop, so
    /// they are no reaction to these commits.
    commits_beside_loop: BTreeSet<usize>,
}

impl Reactions {
    /// Notes that the step with this index is about to start, so the work is continuing after its latest failures.
    pub(super) fn note_start(&mut self, index: usize, steps: &mut Table, calls: &Calls) {
        // Repeating a failed step does not make it optional.
        self.just_failed.retain(|&failed| failed != index);

        if steps[index].is_item() {
            self.note_start_of_item(index, steps, calls);
            return;
        }
        if is_commit(&steps[index]) && !self.running_items.is_empty() {
            self.commits_beside_loop.insert(index);
        }
        self.continue_after_failures(steps);
    }

    fn note_start_of_item(&mut self, index: usize, steps: &mut Table, calls: &Calls) {
        self.running_items.insert(index);

        let running = calls.running_beside(index, steps);
        let running_commits = running.iter().filter(|&&other| is_commit(&steps[other]));
        self.commits_beside_loop.extend(running_commits);

        let is_beside_loop = |other: &usize| self.commits_beside_loop.contains(other);
        let (failed_beside_loop, failed_before_item): (Vec<usize>, Vec<usize>) =
            mem::take(&mut self.just_failed).into_iter().partition(is_beside_loop);
        if !failed_beside_loop.is_empty() || running.iter().any(is_beside_loop) {
            steps[index].add_flag(Flag::Concurrent);
        }

        // The loop says nothing about the commits beside it, but a later step may still react to their failures.
        self.just_failed = failed_beside_loop;
        tolerate(failed_before_item, steps);
    }

    /// Notes that the work of `step`, which has this index, has returned or was cancelled.
    pub(super) fn note_end(&mut self, index: usize, step: &Step) {
        self.running_items.remove(&index);
        if !step.is_finished() {
            self.just_failed.push(index);
        }
    }

    /// Notes that the work continues after its latest failures, so the failed steps are optional.
    pub(super) fn continue_after_failures(&mut self, steps: &mut Table) {
        tolerate(mem::take(&mut self.just_failed), steps);
    }
}

/// Flags failed steps as ones that the work has continued without.
fn tolerate(failed: Vec<usize>, steps: &mut Table) {
    for index in failed {
        // Another branch of a join continues regardless of this step's outcome.
        if !steps[index].has_flag(Flag::Concurrent) {
            steps[index].add_flag(Flag::Tolerated);
        }
    }
}

fn is_commit(step: &Step) -> bool {
    step.has_flag(Flag::Receipt)
}
