//! Nested runs in the journal. They have records of their own, so one finished item stands for all of them.

use super::{Journal, Sent, Visit};
use crate::store::steps::OUTERMOST;

const NAME: &str = "(nested Once)";

impl Journal {
    pub(in crate::run) fn enter_nested(&mut self) {
        self.calls.nested += 1;
        if let Some(index) = self.steps.position(NAME) {
            self.steps[index].visit(Visit::Delivered);
        }
    }

    pub(in crate::run) fn leave_nested(&mut self) {
        self.calls.nested -= 1;
    }

    /// Notes that the work of a nested run is about to begin.
    pub(in crate::run) fn begin_nested(&mut self) {
        self.note_call();
        self.rely_on_decisions();
        if !self.is_finished(NAME) {
            self.finish(NAME, Some("null".to_owned()));
            let step = self.step(NAME);
            (step.stored.is_item, step.stored.within) = (true, OUTERMOST.to_owned());
            (step.visit, step.sent) = (Visit::Delivered, Sent::Nothing);
        }
        let step = self.step(NAME);
        step.sent = step.sent.begin();
    }

    /// Notes that the latest nested run has done nothing.
    pub(in crate::run) fn retract_nested(&mut self) {
        let step = self.step(NAME);
        step.sent = step.sent.retract();
    }

    pub(in crate::run) fn is_nested_unannounced(&self) -> bool {
        self.is_unsaved(NAME) || self.is_unannounced(NAME)
    }
}
