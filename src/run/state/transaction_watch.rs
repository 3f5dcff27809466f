//! Tracks which part of the work uses a transaction: the run, a step or a commit.

use std::cell::Cell;

use crate::store::{
    TransactionMonitor,
    monitor::{POLLED, Polled, Use},
};

/// A part of the work that a later attempt skips once it has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Part {
    Run,
    Step,
    Receipt,
}

/// Notices which transaction a part of the work uses.
pub(in crate::run) struct Watch<'a> {
    part: Part,
    used: Use,
    own: Option<&'a TransactionMonitor>,
    /// The transaction that a task spawned by this part could use, and its stray uses before the part began.
    nearby: Option<(TransactionMonitor, usize)>,
}

impl<'a> Watch<'a> {
    /// `own` is the transaction of the run that the part belongs to.
    pub(in crate::run) fn new(part: Part, own: Option<&'a TransactionMonitor>) -> Self {
        let nearby = own.filter(|_| part != Part::Run).cloned().or_else(enclosing_transaction);
        // There is no way to tell whether a connection that was borrowed earlier is still in use. A write through that
        // connection looks the same as a gateway call during an open transaction. Such a step is only logged, because
        // running it again would repeat the gateway call.
        let is_lent = nearby.as_ref().is_some_and(|monitor| monitor.activity().is_lent);
        let nearby = nearby.map(|monitor| (monitor.clone(), monitor.activity().stray_uses));
        Self { part, used: if is_lent { Use::Unknown } else { Use::None }, own, nearby }
    }

    /// Calls a function that polls the work of the part once.
    pub(in crate::run) fn poll(&mut self, poll: &mut dyn FnMut()) {
        let may_use = self.own.is_some_and(|own| match self.part {
            Part::Run => true,
            // In a spawned task, no other part encloses it.
            Part::Step => POLLED
                .try_with(|around| around.may_use && around.transaction.as_ref().is_some_and(|other| other.is(own)))
                .unwrap_or(true),
            Part::Receipt => false,
        });
        let transaction = self.own.cloned().or_else(enclosing_transaction);
        let polled = Polled { transaction, may_use, used: Cell::new(Use::None) };
        let used = POLLED.sync_scope(polled, || {
            poll();
            POLLED.with(|polled| polled.used.get())
        });
        self.used = self.used.max(used);
        // The enclosing part has used the transaction too, even if this part is dropped later.
        match (used, self.own) {
            (Use::Foreign, _) => drop(POLLED.try_with(|around| around.note(used))),
            (Use::Own, Some(own)) if self.part == Part::Step => own.record_access(),
            _ => {}
        }
    }

    /// Returns what the part has used so far, including what it may have left to spawned tasks.
    pub(in crate::run) fn finish(&self) -> Use {
        self.used.max(match &self.nearby {
            Some((monitor, before)) if monitor.activity().stray_uses != *before => {
                let is_own = self.part == Part::Step && self.own.is_some();
                if is_own { Use::Own } else { monitor.misuse() }
            }
            _ => Use::None,
        })
    }

    /// Returns a function that tells whether a receipt has used a transaction by then, also in the middle of a poll.
    pub(in crate::run) fn probe(&self) -> impl Fn() -> bool + use<> {
        let nearby = self.nearby.clone();
        move || {
            POLLED.try_with(|polled| polled.used.get() == Use::Foreign).unwrap_or_default()
                || nearby
                    .as_ref()
                    .is_some_and(|(monitor, before)| monitor.is_misused() || monitor.activity().stray_uses != *before)
        }
    }
}

fn enclosing_transaction() -> Option<TransactionMonitor> {
    POLLED.try_with(|polled| polled.transaction.clone()).ok().flatten()
}
