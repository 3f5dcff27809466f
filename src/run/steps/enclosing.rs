//! The task-locals that tell code which step and which request it is running in.
//!
//! A handler wraps parts of its code in *calls* (`step`, `commit`, `decide`), whose closures are called their *work*.
//! Calls can nest, and so can *runs*, the executions of a handler or of a `Once` job:
//!
//! ```text
//! run A (an HTTP handler)
//!   step "order"              belongs to run A
//!     run B (a nested Once)
//!       step "charge"         belongs to run B      <- ENCLOSING, whose `outer` is "order"
//! ```
//!
//! The inner code gets no argument that names what is around it. So [`work`](super::work) sets [`ENCLOSING`] while it
//! polls a closure, and `run::lifecycle::supervision` sets the other two task-locals while it polls a run. A spawned
//! task inherits none of them.

use std::sync::Arc;

use crate::run::state::context::RunContext;

tokio::task_local! {
    /// The innermost step, commit or decision whose work is being polled.
    pub(super) static ENCLOSING: Arc<EnclosingCall>;

    /// The innermost run being polled that is *resumable*, which means that it has all its side effects in calls.
    pub(in crate::run) static RESUMABLE: Arc<RunContext>;

    /// The innermost run that is being polled, whether or not it is resumable.
    pub(in crate::run) static CURRENT_RUN: Option<Arc<RunContext>>;
}

/// What the calls inside a step, a commit or a decision need to know about that enclosing call.
pub(super) struct EnclosingCall {
    pub(super) run: Arc<RunContext>,
    /// The hash of this call's name. Inner calls store it, to say which call they are in.
    pub(super) name_hash: String,
    /// Whether this call is one iteration of a loop (an *item*), or is inside one. A retry may omit a finished item,
    /// and with it all calls inside.
    pub(super) is_item: bool,
    /// Whether this call or any call around it is a commit, whose transaction the work may use.
    pub(super) is_in_commit: bool,
    /// Whether this call is a step, or a decision inside a step.
    pub(super) is_in_step: bool,
    pub(super) inner_calls: InnerCalls,
    /// The call around this one, which may belong to another run.
    pub(super) outer: Option<Arc<Self>>,
}

/// Whether the work of a call may make further calls in the same run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InnerCalls {
    Allowed,
    /// The work is a transaction, and a retry would skip a call inside it even after a rollback.
    Forbidden,
}

impl EnclosingCall {
    /// Returns the innermost call that is being polled, whichever run it belongs to.
    pub(super) fn innermost() -> Option<Arc<Self>> {
        ENCLOSING.try_with(Arc::clone).ok()
    }

    /// Returns the innermost call of `run` that is being polled. For run A in the module's example, that is "order".
    pub(super) fn innermost_of(run: &Arc<RunContext>) -> Option<Arc<Self>> {
        let mut call = Self::innermost()?;
        while !Arc::ptr_eq(&call.run, run) {
            call = Arc::clone(call.outer.as_ref()?);
        }
        Some(call)
    }
}

/// Returns the name hash of the innermost step, commit or decision of `run` that is being polled.
pub(in crate::run) fn enclosing_name_hash(run: &Arc<RunContext>) -> Option<String> {
    EnclosingCall::innermost_of(run).map(|call| call.name_hash.clone())
}
