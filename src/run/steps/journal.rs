//! What a run knows about its steps. Uses no clock and no store.

use std::collections::HashSet;

use super::error::Failure;
use crate::{
    response::StoredResponse,
    store::{StoredStep, steps::encode},
};

#[derive(Debug, Default)]
pub(in crate::run) struct Journal {
    /// In the order in which they began.
    steps: Vec<Step>,
    skipped: HashSet<String>,
    /// The steps whose latest call has reported a failure of the engine.
    failed: HashSet<String>,
    /// The receipts whose transaction may commit, or may have.
    expected: HashSet<String>,
    /// The receipts whose work has returned an error.
    declined: HashSet<String>,
    /// How many finished steps a write contained that timed out. It may still arrive and replace a later one, so this
    /// run can promise no further step. The next attempt has another token, which fences that write.
    pub(super) unconfirmed: Option<usize>,
}

#[derive(Debug)]
struct Step {
    stored: StoredStep,
    is_running: bool,
    /// Whether its work was dropped half way, and has not finished since.
    is_in_doubt: bool,
    /// Whether this attempt has begun it, or a step that contained it.
    is_seen: bool,
    /// Whether it has finished, and the store has not confirmed that yet.
    is_unsaved: bool,
    /// Whether this attempt has received its result.
    is_delivered: bool,
}

/// What a call of a step has to do.
pub(super) enum Next {
    Work,
    /// Return the result, because the step has finished.
    Deliver,
    /// Wait for the finished step with this name.
    WaitFor(String),
}

impl Step {
    fn new(stored: StoredStep) -> Self {
        Self { stored, is_running: false, is_in_doubt: false, is_seen: false, is_unsaved: false, is_delivered: false }
    }
}

impl Journal {
    pub(super) fn next(&mut self, name: &str, is_item: bool, max_steps: usize) -> Result<Next, Failure> {
        let Some(index) = self.position(name) else {
            if self.steps.len() >= max_steps {
                return Err(Failure::TooMany(max_steps));
            }
            // A new step begins after those that have finished, unless one of them has another name now.
            let missing = self
                .steps
                .iter()
                .find(|Step { stored, is_seen, .. }| !is_item && !is_seen && stored.is_finished() && !stored.is_item);
            return Ok(missing.map_or(Next::Work, |step| Next::WaitFor(step.stored.name.clone())));
        };
        let step = &self.steps[index];
        if step.is_running || step.is_delivered {
            return Err(duplicate(name));
        }
        let next = if step.stored.is_finished() { Next::Deliver } else { Next::Work };
        self.mark_seen(index);
        Ok(next)
    }

    /// Marks a step, and those within it if it has finished, because they will not begin again.
    fn mark_seen(&mut self, index: usize) {
        self.steps[index].is_seen = true;
        let order = self.steps[index].stored.order;
        for step in &mut self.steps[index..] {
            step.is_seen |= step.stored.is_finished() && step.stored.order <= order;
        }
    }

    pub(super) fn skip(&mut self, name: &str) {
        self.skipped.insert(name.to_owned());
        if let Some(index) = self.position(name) {
            self.mark_seen(index);
        }
    }

    pub(super) fn begin(&mut self, name: &str, is_item: bool) {
        let step = self.step(name);
        (step.is_running, step.is_seen, step.stored.is_item) = (true, true, is_item);
    }

    /// Ends the work of a step. If it has not finished, it may begin again.
    pub(super) fn end(&mut self, name: &str, is_dropped: bool) {
        let step = self.step(name);
        step.is_running = false;
        step.is_in_doubt |= is_dropped;
    }

    pub(super) fn finish(&mut self, name: &str, result: Option<String>) {
        let order = self.finished();
        let step = self.step(name);
        (step.stored.order, step.stored.result) = (Some(order), result);
        (step.is_unsaved, step.is_in_doubt) = (true, false);
    }

    /// Returns the result of a step, which a run gets only once.
    pub(super) fn deliver(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let step = self.step(name);
        if step.is_delivered {
            return Err(duplicate(name));
        }
        (step.is_delivered, step.is_in_doubt) = (true, false);
        Ok(step.stored.result.clone())
    }

    pub(super) fn set_failed(&mut self, name: &str, has_failed: bool) {
        if has_failed {
            self.failed.insert(name.to_owned());
        } else {
            self.failed.remove(name);
        }
    }

    pub(in crate::run) fn has_failure(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns whether it is unknown what some step has done.
    pub(in crate::run) fn is_in_doubt(&self) -> bool {
        self.has_commit_in_doubt() || self.steps.iter().any(|step| step.is_running || step.is_in_doubt)
    }

    pub(in crate::run) fn may_have_effect(&self) -> bool {
        self.is_in_doubt() || self.steps.iter().any(|step| step.stored.is_finished() || step.is_delivered)
    }

    pub(in crate::run) fn finished(&self) -> usize {
        self.steps.iter().filter(|step| step.stored.is_finished()).count()
    }

    /// Returns the size of all results in bytes.
    pub(super) fn size(&self) -> usize {
        self.steps.iter().filter_map(|step| step.stored.result()).map(str::len).sum()
    }

    pub(super) fn unsaved(&self) -> Vec<String> {
        self.steps.iter().filter(|step| step.is_unsaved).map(|step| step.stored.name.clone()).collect()
    }

    pub(super) fn mark_saved(&mut self, names: &[String]) {
        for name in names {
            self.step(name).is_unsaved = false;
        }
    }

    /// Drops the largest result that is not saved yet. Its step stays finished. Returns whether there was one.
    pub(super) fn shrink(&mut self) -> bool {
        let results = self.steps.iter_mut().filter(|step| step.is_unsaved).map(|step| &mut step.stored.result);
        results.max_by_key(|result| result.as_ref().map(String::len)).and_then(Option::take).is_some()
    }

    /// Returns what the record keeps, or `None` if there is nothing to keep.
    pub(super) fn encode(&self) -> Option<StoredResponse> {
        self.may_have_effect().then(|| encode(self.steps.iter().map(|step| &step.stored)))
    }

    /// Adds the steps of other runs. A step that has finished here or there stays finished.
    pub(super) fn merge(&mut self, others: Vec<StoredStep>) {
        for other in others {
            let step = self.step(&other.name);
            if !step.stored.is_finished() {
                step.stored = other;
            }
        }
        for name in self.skipped.clone() {
            self.skip(&name);
        }
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.steps.iter().rposition(|step| step.stored.name == name)
    }

    /// Returns the step with this name, and adds it if it is new.
    fn step(&mut self, name: &str) -> &mut Step {
        let index = self.position(name).unwrap_or_else(|| {
            self.steps.push(Step::new(StoredStep { name: name.to_owned(), order: None, result: None, is_item: false }));
            self.steps.len() - 1
        });
        &mut self.steps[index]
    }
}

/// Receipts. They finish only by a [`merge`](Self::merge) of what the store has.
impl Journal {
    /// Returns a receipt. It names the unsaved steps too, so the next attempt does not take them for renamed ones.
    pub(super) fn encode_receipt(&self, name: &str, mut result: Option<String>) -> StoredResponse {
        let is_listed = |step: &&Step| step.stored.name == name || step.is_unsaved || !step.stored.is_finished();
        let listed = self.steps.iter().filter(is_listed).map(|Step { stored, .. }| {
            let (order, result) =
                if stored.name == name { (Some(self.finished()), result.take()) } else { (None, None) };
            StoredStep { name: stored.name.clone(), order, result, is_item: stored.is_item }
        });
        encode(listed.collect::<Vec<_>>().iter())
    }

    pub(super) fn merge_receipts(&mut self, mut receipts: Vec<Vec<StoredStep>>) {
        receipts.sort_by_key(|steps| steps.iter().find_map(|step| step.order));
        for mut steps in receipts {
            // It finished with its commit, and other steps may have finished since its statement was made.
            steps.iter_mut().for_each(|step| step.order = step.order.map(|_| self.finished()));
            self.merge(steps);
        }
    }

    pub(super) fn expect_commit(&mut self, name: &str) {
        self.expected.insert(name.to_owned());
    }

    pub(super) fn end_transaction(&mut self, name: &str, is_ok: bool) {
        if is_ok { &mut self.expected } else { &mut self.declined }.insert(name.to_owned());
    }

    pub(super) fn is_finished(&self, name: &str) -> bool {
        self.position(name).is_some_and(|index| self.steps[index].stored.is_finished())
    }

    /// Returns whether a transaction may have committed without the work knowing it.
    pub(in crate::run) fn has_commit_in_doubt(&self) -> bool {
        self.has_undelivered(&self.expected)
    }

    /// Returns whether the work believes that a transaction has not committed. Another run can make that false.
    pub(in crate::run) fn has_declined_commit(&self) -> bool {
        self.has_undelivered(&self.declined)
    }

    fn has_undelivered(&self, names: &HashSet<String>) -> bool {
        self.steps.iter().any(|step| !step.is_delivered && names.contains(&step.stored.name))
    }
}

fn duplicate(name: &str) -> Failure {
    Failure::Changed(format!("this run has two steps with the name {name:?}; give each its own"))
}
