//! What the engine may assume about a run. A run gets its mode and its role when it starts, and keeps both.

/// How much the record says about the effects of the work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    /// A step is saved when it finishes, so only finished ones count.
    Plain,
    /// A step is in the record before it begins, and is unresolved from then on. Other code may have side effects too.
    Tracked,
    /// Every effect is in a step or a commit, so the engine knows what has happened.
    Resumable,
}

/// Whose code a run executes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The handler, or the work of a `Once`.
    Handler,
    /// The function of `recover_from`. It is the rest of the handler, so this is a retry without a client.
    Completer,
    /// The function of `recover`, which may take another path than the handler, such as a refund.
    Compensator,
}

impl Mode {
    /// Returns whether a record shows that its work has begun a step, also after a crash within that step.
    pub(crate) fn tracks_half_done(self) -> bool {
        self != Self::Plain
    }
}
