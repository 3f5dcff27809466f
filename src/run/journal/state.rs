//! The states of one step in one attempt, and what they mean for the run.
//!
//! This module uses no clock and no store.

use std::cell::{Cell, OnceCell};

use super::Effect;
use crate::{
    run::rules::final_write::Effects,
    store::{
        StoredStep,
        steps::{Flag, name_hash},
    },
};

#[derive(Debug)]
pub(super) struct Step {
    pub(super) stored: StoredStep,
    pub(super) origin: Origin,
    pub(super) visit: Visit,
    pub(super) work: Work,
    /// The kind of its latest call in this attempt, if its work has begun.
    pub(super) effect: Option<Effect>,
    pub(super) sent: Sent,
    /// Whether the running call has declared that it sent nothing.
    is_retracted: bool,
    /// Whether an earlier attempt has continued without this step.
    pub(super) was_optional: bool,
    /// Whether this attempt has called the step as one iteration of a loop.
    pub(super) is_turn: bool,
    pub(super) saved: Saved,
    pub(super) commit: Commit,
    /// How many statements this attempt has created for the step's receipt.
    pub(super) statements: usize,
    /// Where the enclosing step was last found. Each call of a loop asks for that of every other call, so a search each
    /// time would make the loop's cost cubic.
    pub(super) last_outer: Cell<Option<usize>>,
    name_hash: OnceCell<String>,
}

/// Which run has brought a step into the state that the record shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    ThisRun,
    AnotherRun,
}

/// How far this attempt has got in replaying a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Visit {
    Unseen,
    /// The step started and finished during another step that this attempt has replayed, so a task of that other step
    /// may have called it.
    Covered,
    /// This attempt has read what the record says about it.
    Read,
    Called,
    Skipped,
    /// This attempt has received its result, which it gets only once.
    Delivered,
}

/// The state of a step's work in this attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    NotBegun,
    Running,
    Returned,
    /// The work was cancelled while running, and has not finished since.
    Dropped,
    /// The work is running again after it was cancelled.
    Repeating,
}

/// Which calls of a step may have reached another service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Nothing,
    /// Only the latest call of this attempt, which can still be retracted.
    Latest,
    Earlier,
}

/// Where the result of a step is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Saved {
    /// In the record, if it has one.
    InList,
    InReceipt,
    /// The store has not confirmed it yet.
    NotYet,
    /// The step is a decision that nothing depends on yet, so no step list contains its result.
    Tentative,
}

/// The state of a commit's transaction, until the commit's result is delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    None,
    /// The work believes that the transaction has not committed. Another run could still commit it.
    Declined,
    /// The receipt's statement was issued, so the transaction may commit, or may already have committed.
    InDoubt,
}

impl Sent {
    pub(super) fn begin(self) -> Self {
        if self == Self::Nothing { Self::Latest } else { Self::Earlier }
    }

    pub(super) fn retract(self) -> Self {
        if self == Self::Earlier { self } else { Self::Nothing }
    }
}

impl Saved {
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Self::NotYet | Self::Tentative)
    }
}

impl Work {
    pub(super) fn begin(self) -> Self {
        if self == Self::Dropped { Self::Repeating } else { Self::Running }
    }

    /// Work that was cancelled once stays in doubt, because a later error does not show what the cancelled call did.
    pub(super) fn end(self, has_returned: bool) -> Self {
        if has_returned && self == Self::Running { Self::Returned } else { Self::Dropped }
    }

    pub(super) fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Repeating)
    }

    pub(super) fn is_in_doubt(self) -> bool {
        self.is_running() || self == Self::Dropped
    }
}

impl Step {
    pub(super) fn new(name: &str, origin: Origin) -> Self {
        Self {
            stored: StoredStep::begun(name),
            origin,
            visit: Visit::Unseen,
            work: Work::NotBegun,
            effect: None,
            sent: if origin == Origin::ThisRun { Sent::Nothing } else { Sent::Earlier },
            is_retracted: false,
            was_optional: false,
            is_turn: false,
            saved: Saved::InList,
            commit: Commit::None,
            statements: 0,
            last_outer: Cell::new(None),
            name_hash: OnceCell::new(),
        }
    }

    /// Returns the hash by which nested steps refer to this step.
    pub(super) fn name_hash(&self) -> &str {
        self.name_hash.get_or_init(|| name_hash(&self.stored.name))
    }

    pub(super) fn visit(&mut self, visit: Visit) {
        self.visit = self.visit.max(visit);
    }

    pub(super) fn is_decision(&self) -> bool {
        self.stored.is_finished() && self.stored.flags.has(Flag::Decision)
    }

    /// Returns whether this attempt has started the step's work, and has neither got a result nor skipped the step.
    pub(super) fn is_open(&self) -> bool {
        self.work != Work::NotBegun && self.visit < Visit::Skipped && !self.stored.is_finished()
    }

    /// This is more precise than the stored step, because the record has a step's intent before its call starts.
    pub(super) fn may_have_taken_effect(&self) -> bool {
        self.sent != Sent::Nothing && self.stored.may_have_taken_effect()
    }

    /// Returns whether an earlier attempt has only recorded this step's intent, so the step counts as new.
    pub(super) fn is_unsent(&self) -> bool {
        (self.origin, self.work, self.sent) == (Origin::AnotherRun, Work::NotBegun, Sent::Nothing)
    }

    /// Retracts the latest call. If that call is still running, the retraction counts only if the call returns an
    /// error.
    pub(super) fn retract(&mut self) {
        self.is_retracted = true;
        if !self.work.is_running() {
            self.end_retraction();
        }
    }

    pub(super) fn end_retraction(&mut self) {
        if std::mem::take(&mut self.is_retracted) && self.work == Work::Returned && self.sent == Sent::Latest {
            self.sent = Sent::Nothing;
            self.stored.forget_start();
        }
    }

    pub(super) fn effects(&self) -> Effects {
        match self.commit {
            Commit::InDoubt => Effects::CommitInDoubt,
            _ if self.is_decision() || self.effect == Some(Effect::Never) && !self.stored.is_finished() => {
                Effects::None
            }
            _ if self.work.is_in_doubt() => Effects::StepInDoubt,
            _ if self.stored.is_finished() || self.visit == Visit::Delivered => Effects::Finished,
            Commit::None | Commit::Declined => Effects::None,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const VISITS: [Visit; 6] =
        [Visit::Unseen, Visit::Covered, Visit::Read, Visit::Called, Visit::Skipped, Visit::Delivered];

    /// Returns a step of an earlier attempt in each state in which its work has not begun again.
    pub(in super::super) fn all() -> impl Iterator<Item = Step> {
        let flags = [None, Some(Flag::Tolerated), Some(Flag::Concurrent), Some(Flag::Receipt)];
        let kinds = flags.into_iter().flat_map(|flag| (0..4).map(move |bits| (flag, bits & 1 > 0, bits & 2 > 0)));
        kinds.flat_map(|(flag, is_finished, is_item)| {
            VISITS.map(|visit| {
                let mut step = Step { visit, ..Step::new("charge", Origin::AnotherRun) };
                step.stored.order = is_finished.then_some(0);
                step.stored.is_item = is_item;
                flag.into_iter().for_each(|flag| step.stored.flags.add(flag));
                step
            })
        })
    }

    #[test]
    fn work_that_was_dropped_stays_in_doubt_after_a_later_error() {
        let dropped = Work::NotBegun.begin().end(false);
        assert!(dropped.is_in_doubt() && dropped.begin().end(true).is_in_doubt());
        assert!(!Work::NotBegun.begin().end(true).is_in_doubt());
    }
}
