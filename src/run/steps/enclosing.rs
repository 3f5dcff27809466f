//! Task-locals that identify the steps and runs enclosing the code being polled.

use std::{iter::successors, sync::Arc};

use crate::run::state::context::RunContext;

tokio::task_local! {
    /// The innermost step that is being polled.
    pub(super) static ENCLOSING: Arc<Enclosing>;

    /// The innermost resumable run that is being polled.
    pub(in crate::run) static RESUMABLE: Arc<RunContext>;

    /// The innermost run that is being polled and tracks partially completed work, whether or not it is resumable.
    pub(in crate::run) static TRACKED: Option<Arc<RunContext>>;
}

/// A step, as the steps within it see it.
pub(super) struct Enclosing {
    pub(super) run: Arc<RunContext>,
    pub(super) name_hash: String,
    /// Whether this is an item. The steps inside an item are omitted together with it.
    pub(super) is_item: bool,
    /// Whether it or a step around it is a receipt, whose transaction the steps within it may use.
    pub(super) is_in_receipt: bool,
    /// Whether this is a step whose side effect can happen at any time, or a decision inside such a step.
    pub(super) is_in_call: bool,
    /// Whether it is a transaction in which no step may begin.
    pub(super) refuses_steps: bool,
    /// The next step around it, which may belong to another run.
    pub(super) outer: Option<Arc<Self>>,
}

impl Enclosing {
    /// Returns the innermost step of this run.
    pub(super) fn of(run: &Arc<RunContext>) -> Option<Arc<Self>> {
        let innermost = ENCLOSING.try_with(Arc::clone).ok();
        successors(innermost.as_ref(), |step| step.outer.as_ref()).find(|step| Arc::ptr_eq(&step.run, run)).cloned()
    }
}

/// Identifies the innermost step of this run, if there is one.
pub(in crate::run) fn enclosing_step(run: &Arc<RunContext>) -> Option<String> {
    Enclosing::of(run).map(|step| step.name_hash.clone())
}
