//! The states of one *step*, which is a handler's named call, such as a charge, whose result is saved for retries.
//!
//! Each *attempt* is one run of the handler. It *replays* a step of an earlier attempt by calling it again, which
//! returns the saved result if there is one. A [`Step`](super::step::Step) has one value of each of these types,
//! because each answers a different question. The last column shows a retry that has just loaded an unfinished charge.
//!
//! | type       | question                                         | example      |
//! | ---------- | ------------------------------------------------ | ------------ |
//! | [`Origin`] | Which run has started the step?                  | `AnotherRun` |
//! | [`Visit`]  | Has this attempt replayed or skipped it?         | `Unseen`     |
//! | [`Work`]   | Has this attempt run its closure?                | `NotBegun`   |
//! | [`Sent`]   | May a call have reached the other service?       | `Earlier`    |
//! | [`Saved`]  | Where is its result, if it has one?              | `InList`     |
//! | [`Commit`] | If it is a transaction, may that have committed? | `None`       |

/// Which run has brought a step into the state that the record shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    ThisRun,
    /// An earlier attempt, or a retry that held the record while this run was paused.
    AnotherRun,
}

/// How far this attempt has got in replaying a step.
///
/// The variants are ordered from least to most, and that order matters. `Step::mark_visited` keeps the greater of two
/// values, and the methods below compare them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Visit {
    /// This attempt has not come across the step.
    Unseen,
    /// The step started and finished during another step that this attempt has replayed, so a task of that other step
    /// may have called it.
    Covered,
    /// This attempt has read what the record says about the step.
    Read,
    /// This attempt has called the step, and has not received a result.
    Called,
    /// This attempt has declared that it does not need the step.
    Skipped,
    /// This attempt has received the step's result, which it gets only once.
    Delivered,
}

impl Visit {
    /// Returns whether the handler itself has read, called or skipped the step.
    pub(super) fn is_seen_by_handler(self) -> bool {
        self >= Self::Read
    }

    /// Returns whether the handler has called or skipped the step. A delivered step was called too.
    pub(super) fn is_called_or_skipped(self) -> bool {
        self >= Self::Called
    }

    /// Returns whether the handler is done with the step.
    pub(super) fn is_skipped_or_delivered(self) -> bool {
        self >= Self::Skipped
    }
}

/// The state of a step's closure (its *work*) in this attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    NotBegun,
    Running,
    /// The work has returned a value or an error.
    Returned,
    /// The work was cancelled while running, and has not finished since.
    Dropped,
    /// The work is running again after it was cancelled.
    Repeating,
}

/// How a step's work has stopped running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum WorkEnd {
    /// The work has returned a value or an error.
    Returned,
    /// The work was cancelled, or its outcome is unknown for another reason.
    Cancelled,
}

impl Work {
    /// Returns the state after the work has begun.
    pub(super) fn begin(self) -> Self {
        if self == Self::Dropped { Self::Repeating } else { Self::Running }
    }

    /// Returns the state after the work has returned or was cancelled.
    ///
    /// Work that was cancelled once stays in doubt, because a later error does not show what the cancelled call did.
    pub(super) fn end(self, work_end: WorkEnd) -> Self {
        if work_end == WorkEnd::Returned && self == Self::Running { Self::Returned } else { Self::Dropped }
    }

    pub(super) fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Repeating)
    }

    /// Returns whether the work has made a call whose outcome it has not seen.
    pub(super) fn is_in_doubt(self) -> bool {
        self.is_running() || self == Self::Dropped
    }
}

/// Which calls of a step may have reached another service.
///
/// The handler can *retract* its latest call, by declaring that it sent nothing, for example because the connection was
/// refused. That says nothing about earlier calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Nothing,
    /// Only the latest call of this attempt, which can still be retracted.
    Latest,
    /// At least one call that can no longer be retracted, or the step has finished.
    Earlier,
}

impl Sent {
    /// Returns the state after one more call.
    pub(super) fn after_call(self) -> Self {
        match self {
            Self::Nothing => Self::Latest,
            Self::Latest | Self::Earlier => Self::Earlier,
        }
    }

    /// Returns the state after the latest call has turned out to have sent nothing.
    pub(super) fn after_retraction(self) -> Self {
        match self {
            Self::Nothing | Self::Latest => Self::Nothing,
            Self::Earlier => Self::Earlier,
        }
    }
}

/// Where the store has the result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Saved {
    /// The record's step list has the result, or the step has no result to save.
    InList,
    /// The step is a transaction, and the row that it has inserted (its *receipt*) has the result.
    InReceipt,
    /// The store has not confirmed a write of the result yet.
    NotYet,
    /// The step is a value from `Attempt::decide` that nothing depends on yet, so it is not written yet.
    Tentative,
}

impl Saved {
    /// Returns whether a crash could lose the result.
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Self::NotYet | Self::Tentative)
    }
}

/// The state of a step that is a database transaction, until its result is delivered to the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    /// The step has no transaction whose outcome is still of interest.
    None,
    /// The work believes that the transaction has not committed. Another run could still commit it.
    Declined,
    /// The statement that saves the result was issued, so the transaction may commit, or may already have committed.
    InDoubt,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_was_dropped_stays_in_doubt_after_a_later_error() {
        let dropped = Work::NotBegun.begin().end(WorkEnd::Cancelled);
        assert!(dropped.is_in_doubt() && dropped.begin().end(WorkEnd::Returned).is_in_doubt());
        assert!(!Work::NotBegun.begin().end(WorkEnd::Returned).is_in_doubt());
    }
}
