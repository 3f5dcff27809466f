//! Finds out which part of a handler uses a database transaction, because a rollback could lose that part's writes.
//!
//! In transactional mode, a *run* (one execution of a handler) has a transaction that commits at its very end. But some
//! [`Part`]s of a handler are saved as finished at once, and a retry skips them. Suppose that such a part inserts a row
//! in the run's transaction, and the run then fails. The row is rolled back, and the retry never inserts it again.
//!
//! | who uses a run's transaction | [`Use`] | consequence |
//! | --- | --- | --- |
//! | the handler itself | `Own` | none |
//! | one of its steps | `Own` | the step counts as finished only if the transaction commits |
//! | a `commit`, a `commit_once` or a nested run | `Foreign` | that part fails, and the transaction does not commit |
//!
//! Each part is polled through a [`Watch`], which sets the task-local [`POLLED`]. The transaction reports every use
//! there. A spawned task has no such task-local, so its uses are only counted, as *stray* uses. They are attributed to
//! each part that is running at the time.

use std::cell::Cell;

use crate::store::{
    TransactionMonitor,
    monitor::{POLLED, Polled, Use},
};

/// A part of the work that a later attempt skips once it has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Part {
    /// A whole handler, or the work of a `Once`. It may be nested in another run.
    Run,
    /// A `step`, which is a recorded call to another service.
    Step,
    /// A `commit` or a `commit_once`. It has a separate transaction, and leaves a receipt row as proof.
    Receipt,
}

/// Notices which transaction a part of the work uses.
pub(in crate::run) struct Watch<'a> {
    part: Part,
    /// The most serious use during the polls so far. [`Use`] is ordered from harmless to serious, so `max` combines
    /// uses.
    used: Use,
    /// The transaction of the run that the part belongs to.
    own: Option<&'a TransactionMonitor>,
    reachable: Option<ReachableTransaction>,
}

/// The transaction that a task which the part has spawned could use.
#[derive(Clone)]
struct ReachableTransaction {
    monitor: TransactionMonitor,
    /// How often spawned tasks had used the transaction when the part began.
    stray_uses_before: usize,
}

impl<'a> Watch<'a> {
    /// Starts to watch a part of the work. `own` is the transaction of the run that the part belongs to.
    pub(in crate::run) fn new(part: Part, own: Option<&'a TransactionMonitor>) -> Self {
        // A run may use its own transaction freely, so only that of an enclosing run is of interest.
        let monitor = match part {
            Part::Run => enclosing_transaction(),
            Part::Step | Part::Receipt => own.cloned().or_else(enclosing_transaction),
        };
        let Some(monitor) = monitor else { return Self { part, used: Use::None, own, reachable: None } };

        // The handler may have borrowed the transaction's connection before this part began. Writes through that
        // reference are not reported, so the part may or may not use it. `Unknown` only leads to a warning, because the
        // part may just be a gateway call, which must not be repeated on a suspicion.
        let is_connection_lent = monitor.activity().is_lent;
        let used = if is_connection_lent { Use::Unknown } else { Use::None };

        let stray_uses_before = monitor.activity().stray_uses;
        Self { part, used, own, reachable: Some(ReachableTransaction { monitor, stray_uses_before }) }
    }

    /// Calls `poll_work`, which polls the part once, and notes which transaction the part uses meanwhile.
    pub(in crate::run) fn poll(&mut self, poll_work: &mut dyn FnMut()) {
        let polled = Polled {
            may_use: self.may_use_own_transaction(),
            transaction: self.own.cloned().or_else(enclosing_transaction),
            used: Cell::new(Use::None),
        };
        let used = POLLED.sync_scope(polled, || {
            poll_work();
            POLLED.with(|polled| polled.used.get())
        });
        self.used = self.used.max(used);

        // Pass the use on to the enclosing part, whose task-local is current again. This cannot wait for `finish`,
        // because this part may be dropped before it ends.
        match (used, self.own) {
            (Use::Foreign, _) => {
                let _ = POLLED.try_with(|enclosing| enclosing.note(used));
            }
            (Use::Own, Some(own)) if self.part == Part::Step => own.record_access(),
            _ => {}
        }
    }

    fn may_use_own_transaction(&self) -> bool {
        let Some(own) = self.own else { return false };
        match self.part {
            Part::Run => true,
            Part::Receipt => false,
            // A step may use what the part around it may use. In a spawned task, there is no such part.
            Part::Step => POLLED
                .try_with(|enclosing| {
                    enclosing.may_use && enclosing.transaction.as_ref().is_some_and(|transaction| transaction.is(own))
                })
                .unwrap_or(true),
        }
    }

    /// Returns what the part has used, including what it may have left to spawned tasks.
    ///
    /// If such a task has used a transaction that the part must not use, this marks that transaction as misused.
    pub(in crate::run) fn finish(&self) -> Use {
        let Some(reachable) = &self.reachable else { return self.used };
        if !reachable.has_new_stray_uses() {
            return self.used;
        }

        // Only for a step is the reachable transaction one that it may use. For a run, it is that of an enclosing run.
        let is_own_transaction = self.part == Part::Step && self.own.is_some();
        let stray_use = if is_own_transaction { Use::Own } else { reachable.monitor.record_misuse() };
        self.used.max(stray_use)
    }

    /// Returns a function that tells whether this part, a `commit_once`, has used a run's transaction so far.
    ///
    /// Unlike [`finish`](Self::finish), that function can be called from inside the part, in the middle of a poll.
    pub(in crate::run) fn probe(&self) -> impl Fn() -> bool + use<> {
        let reachable = self.reachable.clone();
        move || {
            let has_used_in_this_poll = POLLED.try_with(|polled| polled.used.get() == Use::Foreign).unwrap_or(false);
            has_used_in_this_poll
                || reachable
                    .as_ref()
                    .is_some_and(|reachable| reachable.monitor.is_misused() || reachable.has_new_stray_uses())
        }
    }
}

impl ReachableTransaction {
    fn has_new_stray_uses(&self) -> bool {
        self.monitor.activity().stray_uses != self.stray_uses_before
    }
}

/// Returns the transaction of the innermost run that is being polled and has one.
fn enclosing_transaction() -> Option<TransactionMonitor> {
    POLLED.try_with(|polled| polled.transaction.clone()).ok().flatten()
}
