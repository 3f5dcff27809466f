//! The calls of this attempt that are running or have failed.
//!
//! The journal reports each call's beginning and end to [`Calls`]. The rules ask it which calls run concurrently, and
//! which failures a new call may be a reaction to.
//!
//! A call can fail in two ways. Its work can return an error or be cancelled, which leaves the
//! [step](../../../ARCHITECTURE.md#glossary) without a result. Or the engine can fail the call, for example with a
//! store error, even before the step is in the [`Table`]. Failures of the engine are therefore tracked by name.

use std::{
    collections::{BTreeSet, HashSet},
    mem,
};

use super::{call::Effect, step::Step, table::Table};
use crate::store::steps::name_hash;

/// The running and the failed calls of one attempt.
#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The indices of the running steps and commits that are not items.
    running: Vec<usize>,
    /// The indices of the steps that an earlier attempt left unsent, and whose calls are waiting or running now.
    reentered: BTreeSet<usize>,
    /// The indices of the steps whose latest call has ended without a result.
    without_result: BTreeSet<usize>,
    /// The names whose latest call has reported a failure of the engine.
    engine_failures: HashSet<String>,
    /// The failed calls that another call has already waited for until its timeout. Further calls need not wait again.
    given_up: HashSet<String>,
    /// The calls that failed because the steps of earlier attempts could not be read. The table does not have them yet.
    unregistered: Vec<String>,
    /// The name hashes of the transactions inside which a step was rejected.
    spoiled_transactions: Vec<String>,
}

/// Running calls.
impl Calls {
    /// Notes a call of a step that an earlier attempt left unsent.
    pub(super) fn reenter(&mut self, index: usize) {
        self.reentered.insert(index);
    }

    /// Notes that the work of `step`, which has this index, has begun.
    pub(super) fn begin(&mut self, index: usize, step: &Step) {
        // A repeat of a failed call may succeed, so other calls have a reason to wait for it again.
        let is_repeat = self.without_result.remove(&index);
        if is_repeat {
            self.given_up.remove(step.name());
        }

        if !step.is_item() && step.effect() != Some(Effect::Never) {
            self.running.push(index);
        }
    }

    /// Notes that the work of `step`, which has this index, has returned or was cancelled.
    pub(super) fn end(&mut self, index: usize, step: &Step) {
        self.running.retain(|&other| other != index);
        self.reentered.remove(&index);
        if !step.is_finished() {
            self.without_result.insert(index);
        }
    }

    /// Returns whether an earlier attempt left this step unsent, and a call of it is waiting or running now.
    pub(super) fn is_reentered(&self, index: usize) -> bool {
        self.reentered.contains(&index)
    }

    /// Returns the indices of the running steps and commits that are not items, and do not enclose this step.
    pub(super) fn running_beside(&self, index: usize, steps: &Table) -> Vec<usize> {
        self.running.iter().copied().filter(|&other| !steps.is_inside(index, other)).collect()
    }
}

/// Failed calls.
impl Calls {
    /// Returns the indices of the steps whose latest call has ended without a result, in ascending order.
    pub(super) fn without_result(&self) -> impl Iterator<Item = usize> {
        self.without_result.iter().copied()
    }

    /// Notes that the engine has failed the latest call with this name.
    pub(super) fn note_engine_failure(&mut self, name: &str, steps: &Table) {
        self.engine_failures.insert(name.to_owned());
        // The call may have failed while it was waiting, in which case `end` is never called for it.
        self.reentered.retain(|&index| steps[index].name() != name);
    }

    pub(super) fn clear_engine_failure(&mut self, name: &str) {
        self.engine_failures.remove(name);
    }

    pub(super) fn has_engine_failure(&self, name: &str) -> bool {
        self.engine_failures.contains(name)
    }

    /// Returns the names whose latest call has reported a failure of the engine, in no particular order.
    pub(super) fn engine_failures(&self) -> impl Iterator<Item = &str> {
        self.engine_failures.iter().map(String::as_str)
    }

    /// Notes that another call has waited in vain for the failed call with this name to be repeated.
    pub(super) fn give_up(&mut self, name: &str) {
        self.given_up.insert(name.to_owned());
    }

    pub(super) fn is_given_up(&self, name: &str) -> bool {
        self.given_up.contains(name)
    }

    /// Notes that a call has failed before its step could be added to the table.
    pub(super) fn note_unregistered(&mut self, name: &str) {
        self.unregistered.push(name.to_owned());
    }

    pub(super) fn has_unregistered(&self) -> bool {
        !self.unregistered.is_empty()
    }

    pub(super) fn take_unregistered(&mut self) -> Vec<String> {
        mem::take(&mut self.unregistered)
    }

    /// Notes that a step was rejected inside the transaction with this name hash.
    pub(super) fn spoil_transaction(&mut self, name_hash: &str) {
        self.spoiled_transactions.push(name_hash.to_owned());
    }

    pub(super) fn is_transaction_spoiled(&self, name: &str) -> bool {
        self.spoiled_transactions.iter().any(|hash| *hash == name_hash(name))
    }
}
