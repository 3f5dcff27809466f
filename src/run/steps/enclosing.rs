//! The steps around the code that is being polled.

use std::{iter::successors, sync::Arc};

use crate::run::ownership::Ownership;

tokio::task_local! {
    /// The innermost step that is being polled.
    pub(super) static ENCLOSING: Arc<Enclosing>;
}

/// A step, as the steps within it see it.
pub(super) struct Enclosing {
    pub(super) run: Arc<Ownership>,
    pub(super) name_hash: String,
    /// The steps within an item are left out together with it.
    pub(super) is_item: bool,
    /// Whether it or a step around it is a receipt, whose transaction the steps within it may use.
    pub(super) is_in_receipt: bool,
    /// Whether it is a step whose work may take effect at any time, or a decision within one.
    pub(super) is_in_call: bool,
    /// Whether it is a transaction in which no step may begin.
    pub(super) refuses_steps: bool,
    /// The next step around it, which may belong to another run.
    pub(super) outer: Option<Arc<Self>>,
}

impl Enclosing {
    /// Returns the innermost step of this run.
    pub(super) fn of(run: &Arc<Ownership>) -> Option<Arc<Self>> {
        let innermost = ENCLOSING.try_with(Arc::clone).ok();
        successors(innermost.as_ref(), |step| step.outer.as_ref()).find(|step| Arc::ptr_eq(&step.run, run)).cloned()
    }
}

pub(in crate::run) fn is_within_step(run: &Arc<Ownership>) -> bool {
    Enclosing::of(run).is_some()
}
