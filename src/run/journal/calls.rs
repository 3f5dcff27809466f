//! The calls of this attempt that are running or have failed.
//!
//! A handler's booking fails, and it starts a refund. A retry may see the booking succeed, so the journal has to know
//! that the refund followed a failure. It also has to know which calls run concurrently, because those are no reaction
//! to each other. It reports the beginning and the end of each named call (each *step*) to [`Calls`].
//!
//! A call can fail in two ways:
//!
//! * Its closure returns an error or is cancelled, which leaves the step without a result. These calls are tracked by
//!   their index in the [`Table`] of steps.
//! * The engine fails the call, for example with a store error. That can happen before the step is in the table, so
//!   these calls are tracked by name.

use std::{
    collections::{BTreeSet, HashSet},
    mem,
};

use super::{call::Effect, step::Step, table::Table};
use crate::store::steps::name_hash;

/// The running and the failed calls of one attempt.
#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The running steps that may have a side effect. *Items*, which are the steps in a loop, are left out.
    running: Vec<usize>,
    /// The steps that an earlier attempt recorded but never sent, and whose calls are waiting or running now.
    /// Concurrent calls must not wait for the steps inside these.
    reentered: BTreeSet<usize>,
    /// The steps whose latest call has ended without a result.
    without_result: BTreeSet<usize>,
    /// The names whose latest call has reported a failure of the engine.
    engine_failures: HashSet<String>,
    /// The failed calls that another call has already waited for until its timeout. Further calls need not wait again.
    given_up: HashSet<String>,
    /// The calls that failed because the steps of earlier attempts could not be read. The table does not have them yet.
    unregistered: Vec<String>,
    /// The name hashes of the transactions inside which a step was rejected, and which therefore must not commit.
    spoiled_transactions: Vec<String>,
}

/// Running calls.
impl Calls {
    /// Records a call of a step that an earlier attempt recorded but never sent.
    pub(super) fn reenter(&mut self, index: usize) {
        self.reentered.insert(index);
    }

    /// Records that the closure of `step`, which has this index, has begun.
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

    /// Records that the closure of `step`, which has this index, has returned or was cancelled.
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

    /// Returns the steps that run concurrently with this one. Items do not count, and neither do the steps whose
    /// closures have called it.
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
    pub(super) fn add_engine_failure(&mut self, name: &str, steps: &Table) {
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
    pub(super) fn add_unregistered(&mut self, name: &str) {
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
