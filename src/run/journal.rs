//! What a run knows about its steps, and whether a step may begin. Uses no clock and no store.

use std::collections::{BTreeSet, HashSet};

use self::state::{Commit, Origin, Saved, Sent, Step, Visit, Work};
use super::rules::{
    final_write::Effects,
    mode::{Mode, Role},
    step_error::Failure,
};
use crate::store::{
    StoredStep,
    steps::{Flag, Owner, name_hash},
};

mod decisions;
mod intent;
mod items;
pub(super) mod last_calls;
mod lenient;
mod nested;
mod receipts;
mod resumable;
mod settling;
mod state;
mod stored;
mod table;
mod unresolved;

#[derive(Debug)]
pub(super) struct Journal {
    mode: Mode,
    role: Role,
    /// Whether the mode is that of an inner layer, which a later attempt has to learn from the record.
    is_stacked: bool,
    steps: table::Table,
    calls: Calls,
    record: stored::Record,
    reactions: lenient::Reactions,
    /// The worst mistake of the work. No later call makes up for it.
    mistake: Effects,
    /// The name by which the recovery function of this layer gets the record.
    owner: Option<Owner>,
}

/// What an attempt has asked of its journal.
#[derive(Debug, Default)]
struct Calls {
    any: bool,
    item: bool,
    read: bool,
    /// It has looked for the result of a step that the record does not have.
    absent_result: bool,
    has_overtaken: bool,
    /// The position of the last finished step that it has called or read.
    latest: usize,
    /// The positions of the running steps that are no items.
    running: Vec<usize>,
    /// The positions of the steps whose latest call has ended without a result.
    open: BTreeSet<usize>,
    /// The positions of the steps that had sent nothing, and whose calls are waiting or running now.
    reentered: BTreeSet<usize>,
    /// The positions of its decisions and refusals.
    decided: Vec<usize>,
    skipped: HashSet<String>,
    /// The names whose latest call has reported a failure of the engine.
    failed: HashSet<String>,
    /// The failed calls for whose repeat another call has waited in vain. Further ones need not wait again.
    given_up: HashSet<String>,
    /// The steps that failed because those of earlier attempts could not be read. The journal does not have them yet.
    unread: Vec<String>,
    /// The hashes of the transactions within which a step was refused.
    spoiled: Vec<String>,
    /// How many nested runs have not given it an answer.
    nested: usize,
    /// How many of those have returned an error that may be a business error.
    nested_errors: usize,
    /// How many of those are running in other tasks, for which the work may not wait.
    spawned: usize,
    /// How many nested runs it has created that have been neither polled nor dropped.
    created: usize,
}

/// How a step is called.
pub(super) struct Called<'a> {
    pub(super) name: &'a str,
    /// Identifies the enclosing step.
    pub(super) within: String,
    /// Whether it is an item or within one.
    pub(super) is_item: bool,
    /// Whether it is itself one turn of a loop, as `item` and `commit_item` declare.
    pub(super) is_turn: bool,
    pub(super) effect: Effect,
}

/// When the work of a step takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    AnyTime,
    /// Together with its receipt.
    WithCommit,
    /// It is a decision.
    Never,
}

/// What a call of a step has to do.
pub(super) enum Next {
    Work,
    /// Name the step in the record, and ask again.
    Announce,
    /// Return the result, because the step has finished.
    Deliver,
    /// Wait for the step with this name, which an earlier attempt has begun.
    WaitFor(String),
    /// Wait for the call with this name, which has failed in this attempt, to be repeated.
    WaitForRepeat(String),
}

/// What the run around the journal can see when a step is called.
#[derive(Debug, Clone, Copy)]
pub(super) struct Circumstances {
    pub(super) max_steps: usize,
    /// The time in milliseconds since 1970.
    pub(super) now: u64,
    /// Whether a write of the record would keep the open transaction of the run from committing.
    pub(super) has_snapshot: bool,
}

impl Journal {
    pub(super) fn new(mode: Mode, role: Role, is_rerun: bool) -> Self {
        Self {
            mode,
            role,
            is_stacked: false,
            steps: table::Table::default(),
            calls: Calls::default(),
            record: stored::Record::new(is_rerun),
            reactions: lenient::Reactions::default(),
            mistake: Effects::None,
            owner: None,
        }
    }

    /// Returns what a call has to do. Unless it has to wait, the step is in the journal afterwards.
    pub(super) fn next(&mut self, call: &Called<'_>, around: Circumstances) -> Result<Next, Failure> {
        let (name, known) = (call.name, self.steps.position(call.name));
        if known.is_none() && self.steps.len() >= around.max_steps {
            return Err(Failure::TooMany(around.max_steps));
        }
        self.calls.reentered.extend(known.filter(|own| self.steps[*own].is_unsent()));
        if let Some(awaited) = self.awaited_by(call, known) {
            return Ok(Next::WaitFor(awaited.to_owned()));
        }
        if let Some(failed) = self.failed_before(call, known) {
            return Ok(Next::WaitForRepeat(failed.to_owned()));
        }
        // If a later step finishes without them, the next attempt would take them for renamed ones.
        if !self.calls.unread.is_empty() && self.first_awaited(usize::MAX).is_none() {
            for unread in std::mem::take(&mut self.calls.unread) {
                self.steps.add(&unread);
            }
        }
        let index = self.steps.add(name);
        let step = &mut self.steps[index];
        if step.stored.within.is_empty() {
            step.stored.within.clone_from(&call.within);
        } else if step.stored.within != call.within {
            // The other call may be within a finished step, which this attempt does not enter.
            self.note_mistake(Effects::Failed);
            return Err(duplicate(name, " in different steps or items, or it was moved"));
        }
        if step.work.is_running() || step.visit == Visit::Delivered {
            return Err(self.clash(index));
        }
        let stored = &mut step.stored;
        if stored.is_void && stored.is_finished() {
            return Err(Failure::Changed(format!(
                "an earlier attempt had two steps with the name {name:?}, or used the transaction of the run in this receipt, \
                 so its result is void; settle the key, or leave the step out with `Attempt::skip_step`"
            )));
        }
        stored.is_item = call.is_item || stored.is_item && stored.is_finished();
        step.is_turn = call.is_turn;
        self.calls.item |= call.is_item;
        self.meet(index, Visit::Called);
        if self.steps[index].stored.is_finished() {
            return Ok(Next::Deliver);
        }
        if call.effect == Effect::Never {
            self.prepare_decision(index);
            return Ok(Next::Work);
        }
        if known.is_none() && self.leaves_handlers_path() {
            self.keep_from_retries();
        }
        if call.effect == Effect::AnyTime {
            self.rely_on_decisions();
        }
        self.prepare(index, call, around.now);
        if !self.must_announce(call, around) {
            return Ok(Next::Work);
        }
        self.rely_on_decisions();
        Ok(Next::Announce)
    }

    /// Notes that the work has called a step, whatever becomes of that call.
    pub(super) fn note_call(&mut self) {
        self.calls.any = true;
    }

    pub(super) fn has_calls(&self) -> bool {
        self.calls.any
    }

    pub(super) fn note_unread(&mut self, name: &str) {
        self.calls.unread.push(name.to_owned());
    }

    pub(super) fn note_mistake(&mut self, effects: Effects) {
        self.mistake = self.mistake.max(effects);
    }

    /// Notes that a step was refused within the transaction with this hash, which therefore lacks some of its work.
    pub(super) fn spoil(&mut self, name_hash: &str) {
        self.calls.spoiled.push(name_hash.to_owned());
    }

    pub(super) fn is_spoiled(&self, name: &str) -> bool {
        self.calls.spoiled.iter().any(|hash| *hash == name_hash(name))
    }

    pub(super) fn begin(&mut self, name: &str, effect: Effect) {
        let index = self.steps.add(name);
        if self.calls.open.remove(&index) {
            self.calls.given_up.remove(name);
        }
        let step = &mut self.steps[index];
        // A clash in an earlier attempt concerned a result that was never saved.
        step.stored.is_void &= step.work != Work::NotBegun;
        (step.work, step.sent, step.effect) = (step.work.begin(), step.sent.begin(), Some(effect));
        if self.mode.tracks_half_done() && !step.stored.is_item && effect != Effect::Never {
            self.calls.running.push(index);
        }
    }

    /// Ends the work of a step. If it has not finished, it may begin again.
    pub(super) fn end(&mut self, name: &str, has_returned: bool) {
        let index = self.steps.add(name);
        let step = &mut self.steps[index];
        step.work = if step.saved.is_pending() { Work::Returned } else { step.work.end(has_returned) };
        step.end_retraction();
        self.calls.running.retain(|other| *other != index);
        self.calls.reentered.remove(&index);
        let has_failed = !step.stored.is_finished();
        match self.mode {
            Mode::Plain => return,
            Mode::Tracked => self.reactions.end(index, has_failed),
            Mode::Resumable if has_failed => self.skip_again(name),
            Mode::Resumable => {}
        }
        self.calls.open.extend(has_failed.then_some(index));
    }

    /// Notes that the latest call of a step has sent nothing.
    pub(super) fn retract(&mut self, name: &str) {
        if let Some(index) = self.steps.position(name).filter(|at| self.steps[*at].effect == Some(Effect::AnyTime)) {
            self.steps[index].retract();
        }
    }

    pub(super) fn finish(&mut self, name: &str, result: Option<String>) {
        let index = self.steps.add(name);
        self.keep_unresolved_within(index);
        self.steps.set_result(index, self.steps.next_order(), result);
        self.steps[index].saved = Saved::NotYet;
    }

    pub(super) fn flag(&mut self, name: &str, flag: Flag) {
        self.step(name).stored.flags.add(flag);
    }

    /// Returns the result of a step, which a run gets only once.
    pub(super) fn deliver(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let index = self.steps.add(name);
        let step = &mut self.steps[index];
        if step.visit == Visit::Delivered {
            return Err(self.clash(index));
        }
        (step.visit, step.commit) = (Visit::Delivered, Commit::None);
        if step.work == Work::Dropped {
            step.work = Work::Returned;
        }
        let result = step.stored.result.clone();
        self.meet(index, Visit::Delivered);
        Ok(result)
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
            self.calls.failed.insert(name.to_owned());
            self.calls.reentered.retain(|at| self.steps[*at].stored.name != name);
            self.skip_again(name);
        } else {
            self.calls.failed.remove(name);
        }
    }

    pub(super) fn effects(&self) -> Effects {
        let of_steps = self.steps.iter().map(|step| self.effects_of(step));
        // Resumable work says with `skip_step` that it can do without a call, whatever has made that call fail.
        let is_missed = |name| self.mode != Mode::Resumable || !self.calls.skipped.contains(name);
        let of_calls = if self.calls.failed.iter().any(is_missed) { Effects::Failed } else { Effects::None };
        let of_nested = if self.calls.nested > self.calls.spawned { Effects::StepInDoubt } else { Effects::None };
        of_steps.chain([of_calls, of_nested]).fold(self.mistake, Effects::max)
    }

    fn effects_of(&self, step: &Step) -> Effects {
        if self.mode == Mode::Resumable { resumable::effects(step) } else { step.effects() }
    }

    /// Returns whether a step has finished that is no decision.
    pub(super) fn has_finished_steps(&self) -> bool {
        self.steps.iter().any(|step| step.stored.is_finished() && step.may_have_taken_effect())
    }

    /// Returns the size of all results in bytes.
    pub(super) fn size(&self) -> usize {
        self.steps.size
    }

    pub(super) fn find(&self, name: &str) -> Option<&StoredStep> {
        self.steps.position(name).map(|index| &self.steps[index].stored)
    }

    /// Refuses a second call in the same place. If the first one did its work, the next attempt may leave that call out,
    /// for example in a loop over what is still open, and the second call would get its result.
    fn clash(&mut self, index: usize) -> Failure {
        let name = self.steps[index].stored.name.clone();
        if self.steps[index].work != Work::NotBegun {
            self.void(&name);
        }
        self.note_mistake(Effects::Failed);
        duplicate(&name, "")
    }

    fn step(&mut self, name: &str) -> &mut Step {
        let index = self.steps.add(name);
        &mut self.steps[index]
    }
}

fn duplicate(name: &str, place: &str) -> Failure {
    Failure::Changed(format!("this run has two steps with the name {name:?}{place}; give each its own"))
}
