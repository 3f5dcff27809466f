//! The arguments and the result of [`Journal::next_action`](super::Journal::next_action).
//!
//! `run::steps` describes each call of a step, a commit or a decision with these types, and acts on the [`Next`] that
//! it gets back.

/// One call of a step, a commit or a decision.
pub(in crate::run) struct Called<'a> {
    pub(in crate::run) name: &'a str,
    /// The name hash of the enclosing step, or [`OUTERMOST`](crate::store::steps::OUTERMOST) if there is none.
    pub(in crate::run) within: String,
    /// Whether the call is an [item](../../../ARCHITECTURE.md#glossary), or is made inside an item.
    pub(in crate::run) is_item: bool,
    /// Whether the call is itself one iteration of a loop, as `item` and `commit_item` declare.
    pub(in crate::run) is_iteration: bool,
    pub(in crate::run) effect: Effect,
}

/// When the side effect of a call happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Effect {
    /// The call goes to another service, so it may take effect even if it fails.
    AnyTime,
    /// The call is a commit, which takes effect atomically with its receipt.
    WithCommit,
    /// The call is a decision, which has no side effect.
    Never,
}

/// The state of the run at the moment of a call.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct Circumstances {
    /// The maximum number of steps that one key may have.
    pub(in crate::run) max_steps: usize,
    /// The time in milliseconds since 1970.
    pub(in crate::run) now: u64,
    /// Whether writing the record would prevent the run's open transaction from committing.
    pub(in crate::run) has_snapshot: bool,
}

/// What a call has to do next.
pub(in crate::run) enum Next {
    /// Run the step's work.
    Work,
    /// Record the step's intent, and then ask the journal again.
    RecordIntent,
    /// Return the saved result, because the step has already finished.
    Deliver,
    /// Wait for the step with this name, which an earlier attempt has started, to be replayed.
    WaitFor(String),
    /// Wait for the call with this name, which has failed in this attempt, to be repeated.
    WaitForRepeat(String),
}
