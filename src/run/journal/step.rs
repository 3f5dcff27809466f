//! One *step*, which is a handler's named call whose result is saved for retries, and every change of its state.
//!
//! A [`Step`] combines what the key's record stores about the call with what this *attempt* (this run of the handler)
//! has done with it. It knows no rule that involves a second step. A successful charge goes through these methods:
//!
//! ```text
//! new ─► begin ─► set_result ─► end ─► set_saved ─► deliver
//! ```
//!
//! After a failure, `set_result` is missing, so the step stays *unfinished*, and may begin again.
//!
//! The journal keeps [commits and decisions](../../../ARCHITECTURE.md#glossary) as steps too. A step that is called
//! inside another step's closure has that one as its *enclosing* step. A *void* result is one that no attempt may use,
//! for example because two calls had its name.

use std::{
    cell::{Cell, OnceCell},
    mem,
};

use super::{
    call::{Called, Effect},
    state::{Commit, Origin, Saved, Sent, Visit, Work, WorkEnd},
};
use crate::{
    run::rules::final_write::Effects,
    store::{
        StoredStep,
        steps::{Flag, OUTERMOST, name_hash},
    },
};

/// A step, a commit or a decision: its stored form, and what this attempt has done with it.
#[derive(Debug)]
pub(super) struct Step {
    /// The part that is written to the record. All other fields last only for this attempt.
    stored: StoredStep,
    origin: Origin,
    visit: Visit,
    work: Work,
    sent: Sent,
    saved: Saved,
    commit: Commit,
    /// The kind of the step's latest call in this attempt, if its work has begun.
    effect: Option<Effect>,
    /// Whether the running call has declared that it sent nothing.
    has_pending_retraction: bool,
    /// Whether an earlier attempt has continued without this step.
    was_optional: bool,
    /// Whether this attempt has called the step as one iteration of a loop.
    is_iteration: bool,
    /// How many statements this attempt has created for inserting the step's receipt. Each try of the transaction has
    /// its own.
    receipt_statements: usize,
    /// The index at which the enclosing step was last found. Each call in a loop needs the enclosing step of every
    /// other call, so searching each time would make the loop's cost cubic.
    cached_enclosing: Cell<Option<usize>>,
    cached_name_hash: OnceCell<String>,
}

/// Reading a step.
impl Step {
    pub(super) fn stored(&self) -> &StoredStep {
        &self.stored
    }

    pub(super) fn name(&self) -> &str {
        &self.stored.name
    }

    /// Returns the hash by which the steps inside this step refer to it.
    pub(super) fn name_hash(&self) -> &str {
        self.cached_name_hash.get_or_init(|| name_hash(&self.stored.name))
    }

    pub(super) fn origin(&self) -> Origin {
        self.origin
    }

    pub(super) fn visit(&self) -> Visit {
        self.visit
    }

    pub(super) fn work(&self) -> Work {
        self.work
    }

    pub(super) fn sent(&self) -> Sent {
        self.sent
    }

    pub(super) fn saved(&self) -> Saved {
        self.saved
    }

    pub(super) fn commit(&self) -> Commit {
        self.commit
    }

    pub(super) fn effect(&self) -> Option<Effect> {
        self.effect
    }

    pub(super) fn receipt_statements(&self) -> usize {
        self.receipt_statements
    }

    pub(super) fn has_flag(&self, flag: Flag) -> bool {
        self.stored.flags.has(flag)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.stored.is_finished()
    }

    /// Returns whether the step is an item (a step in a loop) or is inside one, so that a later attempt may omit it.
    pub(super) fn is_item(&self) -> bool {
        self.stored.is_item
    }

    /// Returns whether this attempt has called the step itself as one iteration of a loop.
    pub(super) fn is_iteration(&self) -> bool {
        self.is_iteration
    }

    /// Returns whether the step is a finished decision.
    pub(super) fn is_decision(&self) -> bool {
        self.is_finished() && self.has_flag(Flag::Decision)
    }

    /// Returns whether this attempt has skipped the step, or an earlier attempt has continued without it.
    pub(super) fn is_optional(&self) -> bool {
        self.was_optional || self.visit == Visit::Skipped
    }

    /// Returns whether this attempt has started the step's work.
    pub(super) fn has_begun(&self) -> bool {
        self.work != Work::NotBegun
    }

    /// Returns whether this attempt's call of the step has failed or is still running, and the handler has not skipped
    /// the step.
    pub(super) fn is_open(&self) -> bool {
        self.has_begun() && !self.visit.is_skipped_or_delivered() && !self.is_finished()
    }

    /// Returns whether the step may have had a side effect in any attempt.
    ///
    /// The stored step is less precise, because the record gets its entry (its *intent*) before the call starts.
    pub(super) fn may_have_taken_effect(&self) -> bool {
        self.sent != Sent::Nothing && self.stored.may_have_taken_effect()
    }

    /// Returns whether the step may have had a side effect, and has no result that would show it.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        self.may_have_taken_effect() && !self.is_finished()
    }

    /// Returns whether an earlier attempt has only recorded this step's intent, so the step counts as new.
    pub(super) fn is_unsent(&self) -> bool {
        self.origin == Origin::AnotherRun && !self.has_begun() && self.sent == Sent::Nothing
    }

    /// Returns whether an operator has retracted the step, and no call has been sent since.
    pub(super) fn is_retracted_by_operator(&self) -> bool {
        self.sent == Sent::Nothing && self.has_flag(Flag::Retracted)
    }

    /// Returns whether this attempt skips an unfinished call that earlier attempts did not treat as optional.
    pub(super) fn is_newly_skipped(&self) -> bool {
        self.visit == Visit::Skipped && !self.has_begun() && self.has_unknown_outcome() && !self.was_optional
    }

    /// Returns what the engine knows about this step's side effects.
    pub(super) fn effects(&self) -> Effects {
        if self.commit == Commit::InDoubt {
            return Effects::CommitInDoubt;
        }

        let is_unfinished_decision = self.effect == Some(Effect::Never) && !self.is_finished();
        if self.is_decision() || is_unfinished_decision {
            Effects::None
        } else if self.work.is_in_doubt() {
            Effects::StepInDoubt
        } else if self.is_finished() || self.visit == Visit::Delivered {
            Effects::Finished
        } else {
            Effects::None
        }
    }

    /// Returns the index of the step that directly encloses this step, given all the steps that began before it.
    pub(super) fn find_enclosing(&self, earlier: &[Self]) -> Option<usize> {
        let within = self.stored.within.as_str();
        if within.is_empty() || within == OUTERMOST {
            return None;
        }

        let cached = self.cached_enclosing.get();
        if cached.is_some_and(|index| earlier[index].name_hash() == within) {
            return cached;
        }
        let found = earlier.iter().rposition(|step| step.name_hash() == within);
        self.cached_enclosing.set(found);
        found
    }
}

/// The life of a call, from its registration to the delivery of its result.
impl Step {
    pub(super) fn new(name: &str, origin: Origin) -> Self {
        let sent = match origin {
            Origin::ThisRun => Sent::Nothing,
            Origin::AnotherRun => Sent::Earlier,
        };
        Self {
            stored: StoredStep::begun(name),
            origin,
            visit: Visit::Unseen,
            work: Work::NotBegun,
            sent,
            saved: Saved::InList,
            commit: Commit::None,
            effect: None,
            has_pending_retraction: false,
            was_optional: false,
            is_iteration: false,
            receipt_statements: 0,
            cached_enclosing: Cell::new(None),
            cached_name_hash: OnceCell::new(),
        }
    }

    /// Takes the enclosing step from `call`, unless the enclosing step is already known.
    pub(super) fn learn_enclosing(&mut self, call: &Called<'_>) {
        if self.stored.within.is_empty() {
            self.stored.within.clone_from(&call.within);
        }
    }

    /// Takes from `call` whether the step is part of a loop. A step that has finished as an item stays an item.
    pub(super) fn learn_loop(&mut self, call: &Called<'_>) {
        let is_finished_item = self.is_item() && self.is_finished();
        self.stored.is_item = call.is_item || is_finished_item;
        self.is_iteration = call.is_iteration;
    }

    /// Raises the step's [`Visit`] to at least `visit`.
    pub(super) fn mark_visited(&mut self, visit: Visit) {
        self.visit = self.visit.max(visit);
    }

    pub(super) fn add_flag(&mut self, flag: Flag) {
        self.stored.flags.add(flag);
    }

    /// Tells later attempts that this commit or decision has had no side effect unless it has finished, which is the
    /// meaning of `Flag::Receipt`.
    ///
    /// A step that has been called before keeps its flags, because that call may have gone to another service.
    pub(super) fn flag_as_atomic(&mut self) {
        if self.origin == Origin::ThisRun && !self.has_begun() {
            self.add_flag(Flag::Receipt);
        }
    }

    /// Turns an unfinished commit or decision into a call to another service that is about to be sent for the first
    /// time.
    pub(super) fn convert_to_call(&mut self, now: u64) {
        self.stored.flags.take(Flag::Receipt);
        self.stored.begun_at = Some(now);
        self.sent = Sent::Nothing;
    }

    /// Sets the time of the step's first call, unless it has one. A step that is too old is not repeated, because the
    /// gateway may have forgotten its idempotency key.
    pub(super) fn set_first_start_time(&mut self, now: u64) {
        if self.sent == Sent::Nothing {
            self.stored.begun_at.get_or_insert(now);
        }
    }

    /// Notes that the step's work begins.
    pub(super) fn begin(&mut self, effect: Effect) {
        // An earlier attempt may have voided this step before it had a result. That does not concern the new result.
        if !self.has_begun() {
            self.stored.is_void = false;
        }
        self.work = self.work.begin();
        self.sent = self.sent.after_call();
        self.effect = Some(effect);
    }

    /// Retracts the latest call to another service, which declares that it sent nothing. If that call is still running,
    /// the retraction counts only if the call returns an error.
    pub(super) fn retract(&mut self) {
        if self.effect != Some(Effect::AnyTime) {
            return;
        }
        self.has_pending_retraction = true;
        if !self.work.is_running() {
            self.apply_retraction();
        }
    }

    /// Finishes the step. `order` is its number in the order in which steps have finished.
    ///
    /// Use [`Table::set_result`](super::table::Table::set_result), which also keeps the totals up to date.
    pub(super) fn set_result(&mut self, order: usize, result: Option<String>) {
        self.stored.flags.take(Flag::Retracted);
        self.stored.order = Some(order);
        self.stored.result = result;
        self.stored.begun_at = None;
        self.sent = Sent::Earlier;
    }

    /// Removes the step's result. The step stays finished.
    pub(super) fn take_result(&mut self) -> Option<String> {
        self.stored.result.take()
    }

    /// Marks a finished step as a decision, which is saved only when something depends on it.
    pub(super) fn mark_as_decision(&mut self) {
        // A later attempt may omit a decision, as it may omit an item.
        self.stored.is_item = true;
        self.add_flag(Flag::Decision);
        self.saved = Saved::Tentative;
    }

    /// Notes that the step's work has returned or was cancelled.
    pub(super) fn end(&mut self, work_end: WorkEnd) {
        // Work that has produced a result is not in doubt, even if an earlier call was cancelled.
        let has_new_result = self.saved.is_pending();
        self.work = if has_new_result { Work::Returned } else { self.work.end(work_end) };
        self.apply_retraction();
    }

    /// Applies a pending retraction if the call has returned, and no other call of the step may have been sent.
    fn apply_retraction(&mut self) {
        let is_retracted = mem::take(&mut self.has_pending_retraction);
        if is_retracted && self.work == Work::Returned && self.sent == Sent::Latest {
            self.sent = Sent::Nothing;
            self.stored.forget_start();
        }
    }

    pub(super) fn set_saved(&mut self, saved: Saved) {
        self.saved = saved;
    }

    /// Returns the step's result for the work. From then on, neither the step's work nor its transaction is in doubt.
    pub(super) fn deliver(&mut self) -> Option<String> {
        self.visit = Visit::Delivered;
        self.commit = Commit::None;
        if self.work == Work::Dropped {
            self.work = Work::Returned;
        }
        self.stored.result.clone()
    }

    /// Keeps later attempts from getting the step's result. A finished step stays finished, and has to be saved again.
    pub(super) fn void(&mut self) {
        self.stored.is_void = true;
        if self.is_finished() {
            self.saved = Saved::NotYet;
        }
    }

    /// Tells later attempts if the step has only an intent, because its call never started or was retracted.
    pub(super) fn flag_if_unsent(&mut self) {
        if self.sent == Sent::Nothing && self.stored.is_in_doubt() {
            self.stored.mark_unsent();
        }
    }
}

/// The transaction of a commit.
impl Step {
    /// Notes that a statement for the receipt was created, so the transaction may commit from now on.
    pub(super) fn expect_commit(&mut self) {
        self.commit = Commit::InDoubt;
        self.receipt_statements += 1;
    }

    /// Notes that the transaction's work has returned. A commit that is in doubt stays in doubt.
    pub(super) fn end_transaction(&mut self) {
        if self.commit == Commit::None {
            self.commit = Commit::Declined;
        }
    }

    /// Ends the doubt about the transaction, after the engine has made sure that its first `statements` tries can no
    /// longer commit.
    pub(super) fn rule_out_commit(&mut self, statements: usize) {
        // The handler may have repeated the transaction in the meantime. That try can have the new fencing token, and
        // still commit.
        if !self.is_finished() && self.receipt_statements == statements {
            self.commit = Commit::Declined;
        }
    }
}

/// What other runs, operators and nested runs have done.
impl Step {
    pub(super) fn set_sent(&mut self, sent: Sent) {
        self.sent = sent;
    }

    pub(super) fn attribute_to_another_run(&mut self) {
        self.origin = Origin::AnotherRun;
    }

    /// Initializes a new step from its version in the store, except for the result. Takes `within` out of `other`.
    pub(super) fn init_from(&mut self, other: &mut StoredStep) {
        self.was_optional = other.flags.has(Flag::Tolerated);
        self.stored.is_void = other.is_void;
        self.stored.is_item = other.is_item;
        self.stored.flags = other.flags;
        self.stored.begun_at = other.begun_at;
        self.stored.within = mem::take(&mut other.within);
    }

    /// Learns from the step's version in the store whether the result is void, and whether a decision is saved.
    pub(super) fn merge_result_status(&mut self, other: &StoredStep) {
        self.stored.is_void |= other.is_void;
        if self.is_decision() && other.is_finished() && !self.stored.is_void {
            self.saved = Saved::InList;
        }
    }

    /// Forgets that this attempt has called the step, if that call has returned an error. This is for a step that
    /// another run has finished since, so that this attempt has yet to see its result.
    pub(super) fn forget_failed_call(&mut self) {
        if self.work == Work::Returned && self.visit == Visit::Called {
            self.visit = Visit::Unseen;
            self.work = Work::NotBegun;
        }
    }

    /// Combines an unfinished step with its version in the store, except for the result. May take `within` out of
    /// `other`.
    pub(super) fn merge_details(&mut self, other: &mut StoredStep) {
        // `Flag::Receipt` says that an unfinished step has had no side effect. That holds only if both versions say so.
        let is_atomic = self.has_flag(Flag::Receipt) && other.flags.has(Flag::Receipt);
        self.stored.flags.add_all(other.flags);
        if !is_atomic {
            self.stored.flags.take(Flag::Receipt);
        }

        self.stored.is_item = other.is_item;
        self.stored.begun_at = match (self.stored.begun_at, other.begun_at) {
            (Some(own_start), Some(other_start)) => Some(own_start.min(other_start)),
            (own_start, other_start) => own_start.or(other_start),
        };

        let has_finished_with_known_enclosing = other.is_finished() && !other.within.is_empty();
        if self.stored.within.is_empty() || has_finished_with_known_enclosing {
            self.stored.within = mem::take(&mut other.within);
        }
    }

    /// Sets the time of the step's first call, in milliseconds since 1970.
    pub(super) fn set_start_time(&mut self, begun_at: Option<u64>) {
        self.stored.begun_at = begun_at;
    }

    /// Records an operator's result as number `order` in the order of finishing. Without a result, retracts the step.
    pub(super) fn settle(&mut self, result: Option<&str>, order: usize) {
        self.stored.settle(result, order);
    }

    /// Makes an operator's result permanent with the next write.
    pub(super) fn accept_settled(&mut self) {
        self.stored.flags.take(Flag::Settled);
        self.stored.begun_at = None;
        self.saved = Saved::NotYet;
    }

    /// Makes the step a placeholder for [nested runs](super::nested), which is an item outside of any other step.
    pub(super) fn mark_as_placeholder(&mut self) {
        self.stored.is_item = true;
        self.stored.within = OUTERMOST.to_owned();
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const FLAGS: [Option<Flag>; 4] = [None, Some(Flag::Tolerated), Some(Flag::Concurrent), Some(Flag::Receipt)];
    const VISITS: [Visit; 6] =
        [Visit::Unseen, Visit::Covered, Visit::Read, Visit::Called, Visit::Skipped, Visit::Delivered];

    impl Step {
        pub(in crate::run::journal) fn stored_mut(&mut self) -> &mut StoredStep {
            &mut self.stored
        }
    }

    /// Returns a step of an earlier attempt in each state in which its work has not begun again.
    pub(in crate::run::journal) fn all() -> impl Iterator<Item = Step> {
        let mut steps = Vec::new();
        for flag in FLAGS {
            for (is_finished, is_item) in [(false, false), (true, false), (false, true), (true, true)] {
                for visit in VISITS {
                    let mut step = Step { visit, ..Step::new("charge", Origin::AnotherRun) };
                    step.stored.order = is_finished.then_some(0);
                    step.stored.is_item = is_item;
                    if let Some(flag) = flag {
                        step.add_flag(flag);
                    }
                    steps.push(step);
                }
            }
        }
        steps.into_iter()
    }
}
