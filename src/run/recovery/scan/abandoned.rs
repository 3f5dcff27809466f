//! [`AbandonedRecord`], a record as the [recovery scan](../../../../ARCHITECTURE.md#glossary) has just read it.
//!
//! The examiner creates one from a record and its receipts, and bases all its decisions on that one read. Each write
//! that follows carries the record's fencing token, so it has no effect if a retry has claimed the record since.

use std::time::Duration;

use crate::{
    response::StoredResponse,
    run::{journal::Journal, state::engine::Engine},
    store::{
        Fenced, Record, RecordId, StoreError, StoredStep,
        lifetime::Kept,
        steps::{Flag, Owner},
    },
};

/// An abandoned record, and what its step list and its receipts say about its work.
pub(super) struct AbandonedRecord {
    pub(super) id: RecordId,
    pub(super) record: Record,
    /// The time since the record's lease ended.
    pub(super) abandoned_for: Duration,
    pub(super) has_receipts: bool,
    /// The steps and commits of all attempts.
    pub(super) steps: Vec<StoredStep>,
    pub(super) work: Work,
    /// The recovery function that the record names, if any.
    pub(super) owner: Option<Owner>,
}

/// What the runs of a record have done that a recovery would have to finish.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// No step or commit needs a recovery.
    None,
    /// The runs have committed transactions, and have started no step.
    OnlyCommits,
    /// The runs have started steps, and the outcome of each is known.
    KnownSteps,
    /// A step has started and not finished, so it may or may not have had its side effect.
    UnfinishedStep,
}

impl AbandonedRecord {
    /// Decodes the steps of a record and its receipts. Fails if they are encrypted or damaged.
    pub(super) fn decode(
        id: RecordId,
        record: Record,
        abandoned_for: Duration,
        receipts: &[StoredResponse],
    ) -> Result<Self, StoreError> {
        // The steps are copied, because a `Journal` is not `Sync`, and the scan borrows this value across store calls.
        let steps: Vec<_> = Journal::of_record(&record, receipts)?.stored_steps().cloned().collect();
        let work = Work::of(&steps);
        let owner = record.steps.iter().chain(receipts).find_map(Owner::of);
        Ok(Self { id, record, abandoned_for, has_receipts: !receipts.is_empty(), steps, work, owner })
    }

    /// Returns whether the run that has abandoned the record was a recovery.
    pub(super) fn has_failed_recovery(&self) -> bool {
        self.record.token.recoveries() > 0
    }

    /// Changes how long the store keeps the record, and nothing else. Returns `None` if the store cannot do that.
    pub(super) async fn set_lifetime(&self, engine: &Engine, kept: Kept) -> Result<Option<Fenced>, StoreError> {
        let Some(store) = engine.store.as_inspect() else { return Ok(None) };
        let Some(call) = store.keep_abandoned(&self.id, self.record.token, kept.lifetime()) else { return Ok(None) };
        engine.with_timeout("renew", call).await.map(Some)
    }
}

impl Work {
    fn of(all_steps: &[StoredStep]) -> Self {
        let steps: Vec<_> = all_steps.iter().filter(|step| step.needs_recovery()).collect();
        if steps.is_empty() {
            Self::None
        } else if steps.iter().any(|step| step.is_in_doubt()) {
            Self::UnfinishedStep
        } else if steps.iter().all(|step| step.is_finished() && step.flags.has(Flag::Receipt)) {
            Self::OnlyCommits
        } else {
            Self::KnownSteps
        }
    }
}
