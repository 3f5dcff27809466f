//! What a run knows about its steps. Uses no clock and no store.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::error::Failure;
use crate::{
    fingerprint::Digest,
    run::{Policy, ending::Effects},
    store::{StoredStep, steps::Owner},
};

mod receipts;
mod stored;

#[derive(Debug, Default)]
pub(in crate::run) struct Journal {
    /// In the order in which they began.
    steps: Vec<Step>,
    positions: HashMap<String, usize>,
    /// The order and position of the finished steps that this attempt has to meet before it begins a new one.
    missing: BTreeSet<(usize, usize)>,
    /// The positions of the steps that neither the record nor a receipt names yet.
    unnamed: BTreeSet<usize>,
    finished: usize,
    /// The size of all results in bytes.
    size: usize,
    skipped: HashSet<String>,
    /// The names whose latest call has reported a failure of the engine.
    failed: HashSet<String>,
    /// The steps that failed because those of earlier attempts could not be read. The journal does not have them yet.
    pub(super) unread: Vec<String>,
    /// Whether a name was used twice. No later call makes up for that.
    has_clash: bool,
    /// How many finished steps a write contained that timed out. In a store that keeps no versions, it may still arrive
    /// and replace a later one, so this run can promise no further step. The next attempt has another token.
    pub(in crate::run) unconfirmed: Option<usize>,
    /// Whether the latest write of the steps has failed, so it may still arrive.
    pub(in crate::run) has_failed_write: bool,
    /// Whether the steps of earlier attempts still have to be read.
    pub(super) is_incomplete: bool,
    /// Whether this attempt has called a step.
    pub(in crate::run) is_used: bool,
    /// Whether the store shows that this key has begun something.
    pub(in crate::run) is_in_record: bool,
    /// Whether the work has written in a transaction that can be rolled back without this run.
    pub(in crate::run) has_foreign_writes: bool,
    /// The mark by which the recovery function of this layer gets the record.
    owner: Option<Owner>,
    /// Whether this attempt is that function, which may leave out finished steps.
    is_recovery: bool,
}

#[derive(Debug)]
struct Step {
    stored: StoredStep,
    stage: Stage,
    /// Whether its work began in this attempt.
    has_run: bool,
    /// Whether its work was dropped half way, and has not finished since.
    is_in_doubt: bool,
    saved: Saved,
    commit: Commit,
}

/// How far this attempt has come with a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unseen,
    /// This attempt has called it, skipped it, or passed a step that contained it.
    Seen,
    Running,
    /// This attempt has received its result, which it gets only once.
    Delivered,
}

/// Where the result of a step is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Saved {
    /// In the record, if it has one.
    InList,
    InReceipt,
    /// The store has not confirmed it yet.
    NotYet,
}

/// What has become of the transaction of a receipt that is not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Commit {
    None,
    /// The work believes that it has not committed. Another run can make that false.
    Declined,
    /// It has a statement, so it may commit, or may have.
    InDoubt,
}

/// How a step is called.
pub(super) struct Called<'a> {
    pub(super) name: &'a str,
    /// Identifies the enclosing step.
    pub(super) within: String,
    pub(super) is_item: bool,
}

/// What a call of a step has to do.
pub(super) enum Next {
    Work,
    /// Return the result, because the step has finished.
    Deliver,
    /// Wait for the finished step with this name.
    WaitFor(String),
}

impl Journal {
    pub(in crate::run) fn new(is_rerun: bool, policy: &Policy) -> Self {
        let owner = policy.recovery.as_ref().map(|own| Owner { name: own.owner.clone(), is_recovering: false });
        Self { is_incomplete: is_rerun, owner, is_recovery: policy.is_recovering, ..Self::default() }
    }

    /// Returns what a call has to do. If that is its work, the step is in the journal afterwards.
    pub(super) fn next(&mut self, call: &Called<'_>, max_steps: usize) -> Result<Next, Failure> {
        let name = call.name;
        if !self.positions.contains_key(name) {
            if self.steps.len() >= max_steps {
                return Err(Failure::TooMany(max_steps));
            }
            // A new step begins after those that have finished, unless one of them has another name now.
            while let Some(&(_, missing)) = self.missing.first().filter(|_| !call.is_item) {
                if !self.is_passed(missing) {
                    return Ok(Next::WaitFor(self.steps[missing].stored.name.clone()));
                }
                self.missing.pop_first();
            }
            self.keep_from_retries();
        }
        // If a later step finishes without them, the next attempt would take them for renamed ones.
        if self.missing.is_empty() {
            for unread in std::mem::take(&mut self.unread) {
                if !self.positions.contains_key(&unread) {
                    self.keep_from_retries();
                    self.position(&unread);
                }
            }
        }
        let index = self.position(name);
        let Step { stored, stage, .. } = &mut self.steps[index];
        if stored.within.is_empty() {
            stored.within.clone_from(&call.within);
        } else if stored.within != call.within {
            // The other call may be within a finished step, which this attempt does not enter.
            self.has_clash = true;
            return Err(duplicate(name, " in different steps or items, or it was moved"));
        }
        if matches!(stage, Stage::Running | Stage::Delivered) {
            return Err(self.clash(index));
        }
        if stored.is_void && stored.is_finished() {
            return Err(Failure::Changed(format!(
                "an earlier attempt had two steps with the name {name:?}, or used the transaction of the run in this receipt, \
                 so its result is void; settle the key, or leave the step out with `Attempt::skip_step`"
            )));
        }
        let next = if stored.is_finished() { Next::Deliver } else { Next::Work };
        stored.is_item = call.is_item || stored.is_item && stored.is_finished();
        self.mark_seen(index);
        Ok(next)
    }

    /// If this attempt is a recovery, makes its next write say that no handler may continue the work.
    pub(super) fn keep_from_retries(&mut self) {
        if let Some(owner) = &mut self.owner {
            owner.is_recovering = self.is_recovery;
        }
    }

    /// Returns whether neither the record nor a receipt names this step yet.
    pub(super) fn is_unnamed(&self, name: &str) -> bool {
        self.positions.get(name).is_some_and(|index| self.unnamed.contains(index))
    }

    /// Returns the steps as an attempt may see them, so without void results.
    pub(super) fn visible(&self) -> impl Iterator<Item = StoredStep> {
        let steps = self.steps.iter().map(|step| &step.stored);
        steps.map(|step| StoredStep { result: step.result.clone().filter(|_| !step.is_void), ..step.clone() })
    }

    pub(super) fn skip(&mut self, name: &str) {
        self.skipped.insert(name.to_owned());
        if let Some(&index) = self.positions.get(name) {
            self.mark_seen(index);
        }
    }

    pub(super) fn begin(&mut self, name: &str) {
        let step = self.step(name);
        // A clash in an earlier attempt concerned a result that was never saved.
        step.stored.is_void &= step.has_run;
        (step.stage, step.has_run) = (Stage::Running, true);
    }

    /// Ends the work of a step. If it has not finished, it may begin again.
    pub(super) fn end(&mut self, name: &str, is_dropped: bool) {
        let step = self.step(name);
        step.stage = Stage::Seen;
        step.is_in_doubt |= is_dropped;
    }

    pub(super) fn finish(&mut self, name: &str, result: Option<String>) {
        let index = self.position(name);
        self.set_result(index, self.finished, result);
        (self.steps[index].saved, self.steps[index].is_in_doubt) = (Saved::NotYet, false);
    }

    /// Returns the result of a step, which a run gets only once.
    pub(super) fn deliver(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let index = self.position(name);
        let step = &mut self.steps[index];
        if step.stage == Stage::Delivered {
            return Err(self.clash(index));
        }
        (step.stage, step.is_in_doubt, step.commit) = (Stage::Delivered, false, Commit::None);
        Ok(step.stored.result.clone())
    }

    /// Keeps later attempts from getting the result of a step. If it has finished, it stays finished.
    pub(super) fn void(&mut self, name: &str) {
        let step = self.step(name);
        step.stored.is_void = true;
        if step.stored.is_finished() {
            step.saved = Saved::NotYet;
        }
    }

    pub(super) fn set_failed(&mut self, name: &str, has_failed: bool) {
        if has_failed {
            self.failed.insert(name.to_owned());
        } else {
            self.failed.remove(name);
        }
    }

    pub(in crate::run) fn effects(&self) -> Effects {
        let of_step = |step: &Step| match step.stage {
            _ if step.commit == Commit::InDoubt => Effects::CommitInDoubt,
            _ if step.is_in_doubt => Effects::StepInDoubt,
            Stage::Running => Effects::StepInDoubt,
            _ if step.stored.is_finished() => Effects::Finished,
            Stage::Delivered => Effects::Finished,
            Stage::Unseen | Stage::Seen => Effects::None,
        };
        let of_run = match (self.has_foreign_writes, self.has_clash || !self.failed.is_empty()) {
            (true, _) => Effects::CommitInDoubt,
            (false, true) => Effects::Failed,
            (false, false) => Effects::None,
        };
        self.steps.iter().map(of_step).fold(of_run, Effects::max)
    }

    /// Returns a step that an earlier attempt has finished, and that this one has neither met nor skipped.
    pub(in crate::run) fn left_out(&self) -> Option<String> {
        let (_, index) = self.missing.iter().find(|(_, index)| !self.is_passed(*index))?;
        Some(self.steps[*index].stored.name.clone())
    }

    pub(in crate::run) fn finished(&self) -> usize {
        self.finished
    }

    /// Returns the size of all results in bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Refuses a second call in the same place. If the first one did its work, the next attempt may leave that call out,
    /// for example in a loop over what is still open, and the second call would get its result.
    fn clash(&mut self, index: usize) -> Failure {
        let name = self.steps[index].stored.name.clone();
        if self.steps[index].has_run {
            self.void(&name);
        }
        self.has_clash = true;
        duplicate(&name, "")
    }

    /// Marks a step, and those that began and finished within it, because they will not begin again.
    fn mark_seen(&mut self, index: usize) {
        let mut seen = vec![index];
        if let Some(order) = self.steps[index].stored.order {
            let within: Vec<_> = self.missing.range(..(order + 1, 0)).filter(|(_, at)| *at >= index).copied().collect();
            seen.extend(within.into_iter().filter_map(|step| self.missing.take(&step)).map(|(_, at)| at));
        }
        for at in seen {
            if self.steps[at].stage == Stage::Unseen {
                self.steps[at].stage = Stage::Seen;
            }
        }
    }

    /// Returns whether this attempt has passed a finished step that encloses this one. Their order does not always show
    /// it, because a commit can arrive after the step around it has finished.
    fn is_passed(&self, mut index: usize) -> bool {
        let encloses = |outer: &Step, inner: &Step| name_hash(&outer.stored.name) == inner.stored.within;
        while let Some(outer) = self.steps[..index].iter().rposition(|outer| encloses(outer, &self.steps[index])) {
            if self.steps[outer].stored.is_finished() && self.steps[outer].stage != Stage::Unseen {
                return true;
            }
            index = outer;
        }
        false
    }

    fn set_result(&mut self, index: usize, order: usize, result: Option<String>) {
        let stored = &mut self.steps[index].stored;
        self.finished += usize::from(!stored.is_finished());
        self.size = self.size + result.as_ref().map_or(0, String::len) - stored.result().map_or(0, str::len);
        (stored.order, stored.result) = (Some(order), result);
    }

    /// Returns the position of the step with this name, and adds it if it is new.
    fn position(&mut self, name: &str) -> usize {
        self.positions.get(name).copied().unwrap_or_else(|| {
            let (index, stored) = (self.steps.len(), StoredStep::begun(name));
            let (stage, saved, commit) = (Stage::Unseen, Saved::InList, Commit::None);
            self.steps.push(Step { stored, stage, has_run: false, is_in_doubt: false, saved, commit });
            self.positions.insert(name.to_owned(), index);
            self.unnamed.insert(index);
            index
        })
    }

    fn step(&mut self, name: &str) -> &mut Step {
        let index = self.position(name);
        &mut self.steps[index]
    }

    fn find(&self, name: &str) -> Option<&Step> {
        self.positions.get(name).map(|index| &self.steps[*index])
    }
}

/// Returns how the steps within a step identify it.
pub(super) fn name_hash(name: &str) -> String {
    Digest::of(name.as_bytes()).digits(16)
}

fn duplicate(name: &str, place: &str) -> Failure {
    Failure::Changed(format!("this run has two steps with the name {name:?}{place}; give each its own"))
}
