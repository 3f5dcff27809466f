//! Chooses the warnings about the steps that an ending run has not accounted for.
//!
//! A handler may return a final response despite an [unresolved step](../../../ARCHITECTURE.md#glossary), for example
//! because it has swallowed an error, or because the step was renamed. The warning names that step, and says whether
//! the response was stored. `conclusion` chooses the warnings while the run's state is locked, and logs them
//! afterwards.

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
    /// The step that restricts this attempt most.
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
    StoredOver(String),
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
        // Without a side effect, a failed decision or commit is an ordinary error of the handler, and is not logged.
        if self.is_untouched() && !self.is_released_after_late_call(conclusion) {
            return Vec::new();
        }

        match conclusion.final_write {
            // Another report follows at the end of the stream.
            FinalWrite::Complete(_) if self.is_streaming => Vec::new(),
            FinalWrite::Complete(_) => self.warnings_for_stored_response(journal),
            FinalWrite::Release | FinalWrite::Abandon => {
                self.warning_for_discarded_response(conclusion, journal).into_iter().collect()
            }
        }
    }

    /// Returns whether the work is resumable, and has neither had a side effect nor written in its transaction.
    fn is_untouched(&self) -> bool {
        let is_resumable = matches!(self.facts.mode, ModeFacts::Resumable { .. });
        is_resumable && !self.facts.history.is_half_done() && !self.facts.has_pending_writes
    }

    /// Returns whether the key is released because a call has failed after the handler had chosen its response.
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
                    warnings.push(StepWarning::StoredOver(unfinished.name().to_owned()));
                }
            }
            Some(step) => warnings.push(StepWarning::StoredOver(step.name().to_owned())),
            None => {}
        }

        // A recovery has succeeded without repeating a step that an operator had retracted so that it runs again.
        if self.asks_to_store != AsksToStore::Error
            && let Some(step) = journal.retracted_before_decision()
        {
            warnings.push(StepWarning::StoredOver(step.name().to_owned()));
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
            Self::StoredOver(name) => Event::StoredOverUnresolvedStep(id, name),
            Self::LeftOut(name) => Event::StepLeftOut(id, name),
        }
    }
}
