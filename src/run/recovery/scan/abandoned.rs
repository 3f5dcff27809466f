//! [`AbandonedRecord`]: the database row of a crashed request, as the background scan has just read it.
//!
//! To decide what such a request needs, the scan has to know how far it got. Two things show that:
//!
//! * The record lists its *steps*, the calls to other services that were started, and their results.
//! * Each database transaction that it has committed (a *commit*) has left a separate row, a *receipt*.
//!
//! This type combines both from one read. A retry can take the record over at any time after that read. So each write
//! that follows carries the record's `token`, the ID of its owner, and has no effect if the owner has changed.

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
    /// The time since the owner's exclusive hold on the record (its lease) ran out.
    pub(super) abandoned_for: Duration,
    pub(super) has_receipts: bool,
    /// The steps and commits of all attempts.
    pub(super) steps: Vec<StoredStep>,
    pub(super) work: StartedWork,
    /// The recovery function that the record names, if any.
    pub(super) owner: Option<Owner>,
}

/// What the attempts of a request have done that may have to be finished or undone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartedWork {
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
        let work = StartedWork::of(&steps);
        let owner = record.steps.iter().chain(receipts).find_map(Owner::of);
        Ok(Self { id, record, abandoned_for, has_receipts: !receipts.is_empty(), steps, work, owner })
    }

    /// Returns whether the record's last owner was a recovery function, which has then failed to finish the request.
    pub(super) fn has_failed_recovery(&self) -> bool {
        // A token has a few bits that count the recoveries.
        self.record.token.recoveries() > 0
    }

    /// Changes how long the store keeps the record, and nothing else.
    ///
    /// Returns `None` if the store cannot do that, and `Fenced::Lost` if the record has another owner by now.
    pub(super) async fn set_lifetime(&self, engine: &Engine, kept: Kept) -> Result<Option<Fenced>, StoreError> {
        let Some(store) = engine.store.as_inspect() else { return Ok(None) };
        let Some(call) = store.keep_abandoned(&self.id, self.record.token, kept.lifetime()) else { return Ok(None) };
        engine.with_timeout("renew", call).await.map(Some)
    }
}

impl StartedWork {
    fn of(all_steps: &[StoredStep]) -> Self {
        // The list also has entries without a side effect, such as reads and rolled-back transactions.
        let steps: Vec<_> = all_steps.iter().filter(|step| step.needs_recovery()).collect();
        if steps.is_empty() {
            Self::None
        } else if steps.iter().any(|step| step.is_in_doubt()) {
            Self::UnfinishedStep
        // A finished entry with the flag `Receipt` is a transaction that has committed.
        } else if steps.iter().all(|step| step.is_finished() && step.flags.has(Flag::Receipt)) {
            Self::OnlyCommits
        } else {
            Self::KnownSteps
        }
    }
}
