//! What the engine knows about a handler's run when it decides whether to store the response.
//!
//! A handler may respond with "declined" although its charge has only timed out. So the engine does not rely on the
//! response alone. `lifecycle::conclusion` collects the [`RunFacts`], and the parent module decides from them.
//!
//! The facts concern *steps* (named calls to other services) and *commits* (named database transactions). Their results
//! are saved in the key's *record* or beside it, so a retry, which is a further *attempt*, does not repeat them. A step
//! is *unresolved* if the current attempt has not dealt with its outcome. For example, attempt 1 has charged a card,
//! and attempt 2 responds without calling that step.

/// What the engine knows about a run when its work has ended. `lifecycle::conclusion` collects these facts.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct RunFacts {
    pub(in crate::run) mode: ModeFacts,
    /// The worst that has happened in the run's calls.
    pub(in crate::run) effects: Effects,
    /// The strongest restriction among the unresolved steps.
    pub(in crate::run) restriction: Restriction,
    pub(in crate::run) history: StepHistory,
    /// Whether the transaction that the engine has opened for the handler may have uncommitted writes.
    pub(in crate::run) has_pending_writes: bool,
    /// Whether another run may have started steps that this run was unable to read.
    pub(in crate::run) may_have_unseen_steps: bool,
}

/// A run's mode, with the facts that matter only in that mode.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) enum ModeFacts {
    /// Any code of the handler may have had a side effect.
    Plain(ReleaseLoss),
    /// Only steps and commits can have had a side effect.
    Resumable {
        /// Whether an abandoned record would block retries until an operator or a callback decides.
        abandoning_blocks_key: bool,
        /// Whether a task that the handler has spawned ended a step or a commit after the handler had chosen its
        /// response.
        has_late_call: bool,
    },
}

/// What the next attempt would lose if a run in plain mode deleted its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum ReleaseLoss {
    Nothing,
    /// The idempotency key that a step with an unknown outcome has sent to its service.
    ///
    /// That key derives from the record's hash of the request. On an encrypted store, the hash depends on the current
    /// encryption key. If that is replaced before the retry, a new record would give the step a different key.
    StepKey,
    /// The only evidence that earlier attempts were interrupted, and may have had side effects.
    EarlierRuns,
}

/// What the engine knows about a run's side effects.
///
/// The variants are ordered from harmless to worst, and that order is policy. A run has the greatest variant that
/// applies, and `may_store` trusts each kind of response up to a certain variant. So the position of a new variant
/// decides which responses are stored after it. Update the table at `may_store` along with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Effects {
    /// The engine knows of no side effect.
    None,
    /// A step has finished, or another run has owned the record.
    Finished,
    /// A step was cancelled or is still running, or a `Once` inside the handler has failed.
    StepInDoubt,
    /// The engine or the store has made a step or the transaction fail. An error from the handler may only reflect that
    /// failure, so it is not the final result of the work.
    Failed,
    /// A commit may have succeeded without the work knowing it.
    CommitInDoubt,
    /// The work has misused a transaction. For example, a `Once` has written in the transaction of the handler around
    /// it. If that is rolled back, the writes are lost although the `Once` counts as done.
    Misused,
}

/// Whether an attempt asks to store a response with an error status. An unresolved step may restrict that more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum EndsWith {
    Success,
    Error,
}

/// What an unresolved step forbids the current attempt to do.
///
/// The variants are ordered from weakest to strongest, and each includes those before it. Keep that order: an attempt
/// is bound by the greatest restriction among its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Restriction {
    /// Any response may be stored.
    None,
    /// Storing a response logs a warning, because the step may have had a side effect.
    WarnOnly,
    /// An error is stored only if the handler has explicitly marked it as final. Any other error may have been
    /// propagated with `?` before the handler reached the step.
    BlocksErrors,
    /// The writes in the attempt's transaction do not commit.
    BlocksCommits,
    /// No response is stored.
    BlocksAll,
}

/// What the steps and commits of all attempts amount to, and how much of that the record shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum StepHistory {
    /// No step can have had a side effect, no commit is known to have succeeded, and the record shows neither.
    Empty,
    /// No call was sent, but the record may say that one was about to start. Until the run's last write corrects that,
    /// the background scan would take the work for partially completed.
    IntentOnly,
    /// A step or a commit may have had a side effect.
    HalfDone,
    /// A step or a commit may have had a side effect, and the record lacks a value that this attempt has got: one from
    /// `Attempt::decide`, or the error with which a commit was rolled back. The next attempt may therefore take another
    /// path.
    HalfDoneWithUnsavedChoice,
    /// In resumable mode, the run has not read the steps of earlier attempts. It has to assume that they had side
    /// effects.
    Unread,
}

impl ModeFacts {
    pub(super) fn abandoning_blocks_key(self) -> bool {
        matches!(self, Self::Resumable { abandoning_blocks_key: true, .. })
    }

    pub(in crate::run) fn has_late_call(self) -> bool {
        matches!(self, Self::Resumable { has_late_call: true, .. })
    }
}

impl Effects {
    /// Returns whether the handler may be wrong about what its transaction has done: `CommitInDoubt` or `Misused`.
    pub(super) fn is_transaction_unreliable(self) -> bool {
        self >= Self::CommitInDoubt
    }

    /// Returns whether this is `limit`, or a variant that is declared before it.
    pub(super) fn is_no_worse_than(self, limit: Self) -> bool {
        self <= limit
    }
}

impl Restriction {
    /// Returns whether this is `BlocksErrors` or stronger.
    pub(in crate::run) fn blocks_errors(self) -> bool {
        self >= Self::BlocksErrors
    }

    /// Returns whether this is `BlocksCommits` or stronger.
    pub(in crate::run) fn blocks_commits(self) -> bool {
        self >= Self::BlocksCommits
    }
}

impl StepHistory {
    /// Returns whether the work has to be treated as partially completed.
    pub(in crate::run) fn is_half_done(self) -> bool {
        match self {
            Self::Empty | Self::IntentOnly => false,
            Self::HalfDone | Self::HalfDoneWithUnsavedChoice | Self::Unread => true,
        }
    }
}
