//! The task-locals that tell code which [steps and runs](../../../ARCHITECTURE.md#glossary) it is nested in.
//!
//! The closure of a step may call further steps, or start a nested `Once`. Those get no argument that names the step or
//! the run around them. So [`work`](super::work) sets [`ENCLOSING`] while it polls a closure, and
//! `run::lifecycle::supervision` sets the other two task-locals while it polls a run. A spawned task inherits none of
//! them.

use std::sync::Arc;

use crate::run::state::context::RunContext;

tokio::task_local! {
    /// The innermost step, commit or decision whose work is being polled.
    pub(super) static ENCLOSING: Arc<EnclosingCall>;

    /// The innermost resumable run that is being polled.
    pub(in crate::run) static RESUMABLE: Arc<RunContext>;

    /// The innermost run that is being polled, whether or not it is resumable.
    pub(in crate::run) static CURRENT_RUN: Option<Arc<RunContext>>;
}

/// What the calls inside a step, a commit or a decision need to know about that enclosing call.
pub(super) struct EnclosingCall {
    pub(super) run: Arc<RunContext>,
    pub(super) name_hash: String,
    /// Whether this call is an item or is inside one. The calls inside an item are omitted together with it.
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

    /// Returns the innermost call of `run` that is being polled.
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
