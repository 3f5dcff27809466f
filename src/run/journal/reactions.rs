//! Detects that a handler has carried on after one of its named calls (its *steps*) failed.
//!
//! A handler's step "email" fails, and the handler ignores that and calls "ship". If it then crashes, the retry should
//! not be forced to repeat "email". A resumable handler declares such optional steps. A *plain* handler, which this
//! module serves, just carries on. So when a step starts after another has failed, [`Reactions`] gives the failed step
//! [`Flag::Tolerated`], which is stored for later attempts.
//!
//! That flag has a second use. If the failed step is a *commit* (a database transaction), what followed may have been a
//! refund. [`reaction_to`](super::order::reaction_to) sees the flag, and keeps a retry from booking the refunded order.
//! Commits inside a loop are exempt from that check.
//!
//! A step that merely runs concurrently is no reaction to a failure. Such steps have [`Flag::Concurrent`], which the
//! journal sets before it calls this module. It does not set that flag for *items*, the steps of a loop, so this module
//! has to recognize a loop that runs beside a commit:
//!
//! | the handler runs                  | what happens                  | the flag that is set here |
//! | --------------------------------- | ----------------------------- | ------------------------- |
//! | "book", then "refund"             | "book" fails, "refund" starts | `Tolerated` on "book"     |
//! | "book", then a loop               | "book" fails, an item starts  | `Tolerated` on "book"     |
//! | `join!("book", "email")`          | "book" fails                  | none                      |
//! | `join!("book", a loop)`           | "book" fails, an item starts  | `Concurrent` on that item |
//! | the same, and afterwards "refund" | "refund" starts               | `Tolerated` on "book"     |

use std::{collections::BTreeSet, mem};

use super::{calls::Calls, step::Step, table::Table};
use crate::store::steps::Flag;

/// What one attempt has to remember to recognize a reaction. Each number is an index in the [`Table`] of steps.
#[derive(Debug, Default)]
pub(super) struct Reactions {
    /// The steps that have failed, and that no later step has reacted to yet.
    pending_failures: Vec<usize>,
    /// The items that were called, and have not ended.
    running_items: BTreeSet<usize>,
    /// The commits that have run at the same time as an item. Later items are assumed to belong to the same loop, so
    /// they are no reaction if one of these commits fails.
    commits_beside_loop: BTreeSet<usize>,
}

impl Reactions {
    /// Flags the failed steps that the step with this index follows. Call this just before that step starts.
    pub(super) fn flag_on_start(&mut self, index: usize, steps: &mut Table, calls: &Calls) {
        // Repeating a failed step does not make it optional.
        self.pending_failures.retain(|&failed| failed != index);

        if steps[index].is_item() {
            self.flag_on_start_of_item(index, steps, calls);
            return;
        }
        // This commit starts while a loop is running.
        if is_commit(&steps[index]) && !self.running_items.is_empty() {
            self.commits_beside_loop.insert(index);
        }
        self.continue_after_failures(steps);
    }

    /// Flags the failed steps that an item follows, except for the commits that its loop runs beside.
    fn flag_on_start_of_item(&mut self, index: usize, steps: &mut Table, calls: &Calls) {
        self.running_items.insert(index);

        // This item starts while these commits are running.
        let running = calls.running_beside(index, steps);
        let running_commits = running.iter().filter(|&&other| is_commit(&steps[other]));
        self.commits_beside_loop.extend(running_commits);

        let is_beside_loop = |other: &usize| self.commits_beside_loop.contains(other);
        let (failed_beside_loop, failed_before_item): (Vec<usize>, Vec<usize>) =
            mem::take(&mut self.pending_failures).into_iter().partition(is_beside_loop);
        // The item is stored after such a commit, where a refund would be. This flag tells `reaction_to` that it is
        // none.
        if !failed_beside_loop.is_empty() || running.iter().any(is_beside_loop) {
            steps[index].add_flag(Flag::Concurrent);
        }

        // The failures beside the loop stay pending, because a step after the loop may still react to them.
        self.pending_failures = failed_beside_loop;
        flag_as_tolerated(failed_before_item, steps);
    }

    /// Records that the closure of `step` has returned or was cancelled. Without a result, the step has failed.
    pub(super) fn track_end(&mut self, index: usize, step: &Step) {
        self.running_items.remove(&index);
        if !step.is_finished() {
            self.pending_failures.push(index);
        }
    }

    /// Flags all pending failures, because the handler has carried on without those steps.
    pub(super) fn continue_after_failures(&mut self, steps: &mut Table) {
        flag_as_tolerated(mem::take(&mut self.pending_failures), steps);
    }
}

/// Flags failed steps as ones that the handler has carried on without.
fn flag_as_tolerated(failed: Vec<usize>, steps: &mut Table) {
    for index in failed {
        // If the step ran concurrently with others, the next step may come from another branch of the `join!`. That
        // branch continues whatever this step's outcome is, so it does not show that the step is optional.
        if !steps[index].has_flag(Flag::Concurrent) {
            steps[index].add_flag(Flag::Tolerated);
        }
    }
}

/// Returns whether a step is a database transaction. Its flag is named after the *receipt*, the row in which the
/// transaction saves its result.
fn is_commit(step: &Step) -> bool {
    step.has_flag(Flag::Receipt)
}
