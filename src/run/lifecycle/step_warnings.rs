//! Chooses the log warnings for a handler that has responded without accounting for one of its steps.
//!
//! A *step* is a recorded call to another service, such as a charge. It is *unresolved* if it has no result, or if an
//! earlier attempt started it and this attempt has not called it again. A final response despite such a step is usually
//! a bug in the handler, so the warning names the step:
//!
//! | for example, the handler | the response is | [`StepWarning`] |
//! | --- | --- | --- |
//! | is resumable, and takes the timeout of a charge for a decline | not stored | `Failed` |
//! | is resumable, and omits a step of an earlier attempt | not stored | `NotReplayed` |
//! | is plain, and succeeds after it has cancelled a step | stored | `StoredDespiteUnresolved` |
//! | is plain, and succeeds without a step that an earlier attempt has finished | stored | `LeftOut` |
//!
//! A *resumable* handler is safe to run again, whereas a *plain* one may have side effects outside of its steps.
//!
//! This module does not decide whether the response is stored. `conclusion` creates a [`StepAudit`] before that
//! decision, and asks it for the warnings afterwards. The *journal* is the list of the steps of all attempts.

use crate::{
    observe::Event,
    run::{
        journal::Journal,
        rules::final_write::{ClientResponse, Conclusion, FinalWrite, ModeFacts, RunFacts, WorkReport},
    },
    store::{RecordId, StoredStep},
};

/// What the warnings need to know about a run before [`choose_conclusion`] consumes its report.
///
/// [`choose_conclusion`]: crate::run::rules::final_write::choose_conclusion
pub(super) struct StepAudit<'a> {
    facts: RunFacts,
    /// The unresolved step that most restricts what this attempt may store.
    unresolved: Option<&'a StoredStep>,
    /// Whether the unresolved step keeps the response from being stored.
    is_blocked_by_step: bool,
    asks_to_store: AsksToStore,
    is_streaming: bool,
}

/// The kind of response that the work has asked to store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AsksToStore {
    Nothing,
    Success,
    Error,
}

/// A warning about the named step. It owns the name, because it is logged after the run's state is unlocked.
pub(super) enum StepWarning {
    /// The response is not stored, because the step has failed.
    Failed(String),
    /// The response is not stored, because this attempt has not replayed the step.
    NotReplayed(String),
    /// The response is stored, although the step is unresolved.
    StoredDespiteUnresolved(String),
    /// The response is stored, although this attempt has omitted a finished step.
    LeftOut(String),
}

impl<'a> StepAudit<'a> {
    pub(super) fn new(report: &WorkReport, facts: RunFacts, unresolved: Option<&'a StoredStep>) -> Self {
        let asks_to_store = match report.final_write {
            FinalWrite::Complete(_) if report.stores_error() => AsksToStore::Error,
            FinalWrite::Complete(_) => AsksToStore::Success,
            FinalWrite::Release | FinalWrite::Abandon => AsksToStore::Nothing,
        };
        let is_blocked_by_step = report.is_blocked_by_step(facts);
        Self { facts, unresolved, is_blocked_by_step, asks_to_store, is_streaming: report.is_streaming }
    }

    /// Returns the warnings for a run that ends with `conclusion`, in the order in which they are logged.
    pub(super) fn warnings(&self, conclusion: &Conclusion, journal: &Journal) -> Vec<StepWarning> {
        // If nothing has happened, a failed call is an ordinary error of the handler, and needs no warning.
        if self.has_no_side_effect() && !self.is_released_after_late_call(conclusion) {
            return Vec::new();
        }

        match conclusion.final_write {
            // The body is still being produced, and may yet call the step. The audit is repeated when it has ended.
            FinalWrite::Complete(_) if self.is_streaming => Vec::new(),
            FinalWrite::Complete(_) => self.warnings_for_stored_response(journal),
            FinalWrite::Release | FinalWrite::Abandon => {
                self.warning_for_discarded_response(conclusion, journal).into_iter().collect()
            }
        }
    }

    /// Returns whether the work is known to have had no side effect, and no writes in its transaction. Only a resumable
    /// handler can be sure of that, because it has side effects only in recorded calls.
    fn has_no_side_effect(&self) -> bool {
        let is_resumable = matches!(self.facts.mode, ModeFacts::Resumable { .. });
        is_resumable && !self.facts.history.is_half_done() && !self.facts.has_pending_writes
    }

    /// Returns whether the response is discarded because a call in a spawned task has failed after the handler had
    /// returned. The handler cannot have seen that failure, so it is logged even without a side effect.
    fn is_released_after_late_call(&self, conclusion: &Conclusion) -> bool {
        self.asks_to_store != AsksToStore::Nothing
            && matches!(conclusion.final_write, FinalWrite::Release)
            && self.facts.mode.has_late_call()
    }

    fn warnings_for_stored_response(&self, journal: &Journal) -> Vec<StepWarning> {
        let mut warnings = Vec::new();
        match self.unresolved {
            Some(step) if step.is_finished() => {
                warnings.push(StepWarning::LeftOut(step.name().to_owned()));
                // The warning about a harmless omitted step must not hide a charge that may have arrived.
                if let Some(unfinished) = journal.first_unfinished_unresolved() {
                    warnings.push(StepWarning::StoredDespiteUnresolved(unfinished.name().to_owned()));
                }
            }
            Some(step) => warnings.push(StepWarning::StoredDespiteUnresolved(step.name().to_owned())),
            None => {}
        }

        // An operator has declared that a step had no effect (has *retracted* it), so that it would run again. But the
        // recovery function that has finished the work begins at a later point, and so has never called it.
        if self.asks_to_store != AsksToStore::Error
            && let Some(step) = journal.retracted_before_decision()
        {
            warnings.push(StepWarning::StoredDespiteUnresolved(step.name().to_owned()));
        }
        warnings
    }

    /// Returns the warning for a response that the unresolved step has kept from the store or from the client.
    fn warning_for_discarded_response(&self, conclusion: &Conclusion, journal: &Journal) -> Option<StepWarning> {
        let is_discarded =
            self.asks_to_store == AsksToStore::Error || conclusion.client_response == ClientResponse::NotCommitted;
        if !is_discarded || !self.is_blocked_by_step {
            return None;
        }

        let name = self.unresolved?.name().to_owned();
        Some(if journal.has_failed(&name) { StepWarning::Failed(name) } else { StepWarning::NotReplayed(name) })
    }
}

impl StepWarning {
    pub(super) fn event<'a>(&'a self, id: &'a RecordId) -> Event<'a> {
        match self {
            Self::Failed(name) => Event::StepFailed(id, name),
            Self::NotReplayed(name) => Event::StepNotReplayed(id, name),
            Self::StoredDespiteUnresolved(name) => Event::StoredOverUnresolvedStep(id, name),
            Self::LeftOut(name) => Event::StepLeftOut(id, name),
        }
    }
}
