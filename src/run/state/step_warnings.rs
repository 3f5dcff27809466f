//! Chooses the warnings about the steps that an ending run has not accounted for.

use crate::{
    observe::Event,
    run::{
        journal::Journal,
        rules::{
            final_write::{ClientGets, FinalWrite, RunFacts},
            mode::Mode,
        },
    },
    store::{RecordId, StoredStep},
};

/// How a run ends, and what that decision rests on.
pub(super) struct Ending<'a> {
    pub(super) final_write: FinalWrite,
    pub(super) gets: ClientGets,
    pub(super) facts: RunFacts,
    /// The step that restricts this attempt most.
    pub(super) unresolved: Option<&'a StoredStep>,
    /// Whether the work has asked to store an error.
    pub(super) is_error: bool,
    /// Whether the response is still being produced.
    pub(super) is_partial: bool,
    /// Whether the unresolved step keeps the response from being stored.
    pub(super) is_barred: bool,
    /// Whether the key is released because a call has failed after the handler had chosen its response.
    pub(super) has_failed_in_task: bool,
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

impl StepWarning {
    /// Returns the warnings of a run, in the order in which they are logged.
    pub(super) fn all_of(ending: &Ending<'_>, journal: &Journal) -> Vec<Self> {
        let facts = &ending.facts;
        // Without a side effect, a failed decision or commit is an ordinary error of the handler, and is not logged.
        let is_untouched = facts.mode == Mode::Resumable && !facts.history.is_half_done() && !facts.has_writes;
        if is_untouched && !ending.has_failed_in_task {
            return Vec::new();
        }
        match ending.final_write {
            // Another report follows at the end of the stream.
            FinalWrite::Complete(_) if ending.is_partial => Vec::new(),
            FinalWrite::Complete(_) => Self::of_stored_response(ending, journal),
            FinalWrite::Release | FinalWrite::Abandon => Vec::from_iter(Self::of_unstored_response(ending, journal)),
        }
    }

    pub(super) fn event<'a>(&'a self, id: &'a RecordId) -> Event<'a> {
        match self {
            Self::Failed(name) => Event::StepFailed(id, name),
            Self::NotReplayed(name) => Event::StepNotReplayed(id, name),
            Self::StoredOver(name) => Event::StoredOverUnresolvedStep(id, name),
            Self::LeftOut(name) => Event::StepLeftOut(id, name),
        }
    }

    fn of_stored_response(ending: &Ending<'_>, journal: &Journal) -> Vec<Self> {
        let stored_over = |step: &StoredStep| Self::StoredOver(step.name().to_owned());
        let mut warnings = Vec::new();
        match ending.unresolved {
            Some(step) if step.is_finished() => {
                warnings.push(Self::LeftOut(step.name().to_owned()));
                // The warning about a harmless omitted step must not hide a charge that may have arrived.
                warnings.extend(journal.first_unfinished_unresolved().map(stored_over));
            }
            unresolved => warnings.extend(unresolved.map(stored_over)),
        }
        if !ending.is_error {
            // A recovery could not repeat this step, although its success is stored.
            warnings.extend(journal.retracted_before_decision().map(stored_over));
        }
        warnings
    }

    fn of_unstored_response(ending: &Ending<'_>, journal: &Journal) -> Option<Self> {
        let is_withheld = ending.is_barred && (ending.is_error || ending.gets == ClientGets::NotCommitted);
        let name = ending.unresolved.filter(|_| is_withheld)?.name().to_owned();
        Some(if journal.has_failed(&name) { Self::Failed(name) } else { Self::NotReplayed(name) })
    }
}
