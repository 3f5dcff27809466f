//! The question that the engine asks the journal before each of a handler's calls, and the journal's answer.
//!
//! A handler calls `step("charge", …)`. The engine describes that call as a [`Called`], and passes it to
//! [`Journal::next_action`](super::Journal::next_action). The journal knows what earlier attempts with the same
//! idempotency key have done, and answers with a [`Next`]. Each call is a *step* to the journal, whatever its
//! [`Effect`].

/// One call that the handler is making.
pub(in crate::run) struct Called<'a> {
    pub(in crate::run) name: &'a str,
    /// The name hash of the step whose closure makes this call, or [`OUTERMOST`](crate::store::steps::OUTERMOST) if
    /// there is none.
    pub(in crate::run) within: String,
    /// Whether the call is an *item*: one iteration of a loop, or a call inside one.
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
    /// The call is a database transaction that also saves its own result, so it takes effect only if it finishes.
    WithCommit,
    /// The call only chooses a value that retries reuse, as `Attempt::decide` does. It has no side effect.
    Never,
}

/// The state of the run at the moment of a call.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct Circumstances {
    /// The maximum number of steps that one key may have.
    pub(in crate::run) max_steps: usize,
    /// The time in milliseconds since 1970.
    pub(in crate::run) now: u64,
    /// Whether the handler has an open transaction that could no longer commit after a write to the key's record.
    pub(in crate::run) has_snapshot: bool,
}

/// What a call has to do next.
pub(in crate::run) enum Next {
    /// Run the step's closure.
    Work,
    /// Write to the key's record that the step is about to start, so that a crash leaves a trace. Then ask again.
    RecordIntent,
    /// Return the saved result, because the step has already finished.
    Deliver,
    /// Wait until this attempt calls the step with this name, which an earlier attempt has started.
    WaitFor(String),
    /// Wait for the call with this name, which has failed in this attempt, to be repeated.
    WaitForRepeat(String),
}
