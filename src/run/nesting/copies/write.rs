//! Writes the copy of a nested job's result.
//!
//! A handler (the *outer run*) starts a `Once` job (the *nested run*). The job's own record may expire before the
//! handler is retried, so its result is stored a second time. That takes two records:
//!
//! * The *copy* holds the result. Its key contains a hash, for which there can be more than one candidate.
//! * The *link* lets an operator find the copy from the nested key. It goes into the first free one of a few numbered
//!   *slots*. See [`links`](crate::run::nesting::links).
//!
//! There are two ways in, and they differ in what happens if the store fails to write the link:
//!
//! | method | the original is | after that failure |
//! | --- | --- | --- |
//! | [`CopyKeeper::keep_early`] | not stored yet | no copy is written, and the original is kept longer instead |
//! | [`CopyKeeper::keep`] | already stored | the copy is written anyway |
//!
//! If all slots are taken, both methods write the copy without a link.
//!
//! A store has no plain insert. Each record is first *claimed* with a token that identifies its owner, and then
//! *completed* with its content.

use std::{iter, sync::Arc, time::Duration};

use futures_util::future::join;
use http::StatusCode;
use uuid::Uuid;

use super::CopyKeeper;
use crate::{
    response::StoredResponse,
    run::{
        journal::Journal,
        lifecycle::run::Run,
        nesting::links::{COPY_TOKEN, copy_id, link_ids},
        rules::final_write::{Effects, EndsWith, FinalWrite, WorkReport},
        state::{copies::NestedCopy, engine::NESTED_RETENTION},
    },
    store::{Claim, Claimed, Fenced, Lease, RecordId, State, StoreError, Token},
};

/// How long the claim of a copy or a link lasts.
///
/// `term` leaves time to complete the record. `unsettled` is how long an uncompleted record stays after that. It is
/// short, so that an interrupted write expires before anything reports it as a crashed request.
const LEASE: Lease = Lease { term: Duration::from_secs(60), unsettled: Duration::from_secs(1) };

/// The outcome of writing a copy or a link.
enum Written {
    /// This write has completed the record.
    New,
    /// Nothing was written, because the store already has the record, or because the outer work has ended.
    Unneeded,
    /// The record's key belongs to other work or to another input, or the write has lost its claim.
    KeyTaken,
}

/// The outcome of linking a copy to its nested key.
enum Linked {
    /// The link was written into this slot.
    New { slot: usize },
    /// The link already exists, or the outer work has ended.
    Unneeded,
    /// Other work has taken all slots, so the copy has no link.
    NoFreeSlot,
}

impl CopyKeeper {
    /// Copies the result in `report` before the nested run stores it, so that a crash cannot leave a result without its
    /// copy. Returns `None` if the caller has nothing more to do.
    ///
    /// If the run may still fail to store the result, a copy could claim a success that never happened. Then nothing is
    /// written, and the result is returned. The caller has to pass it to [`keep`](Self::keep) once it is stored.
    pub(crate) async fn keep_early(&self, run: &Run, report: &WorkReport) -> Option<StoredResponse> {
        let FinalWrite::Complete(result) = &report.final_write else { return None };
        let run = &run.context;

        // A result that commits with the run's transaction is lost if that transaction fails.
        let may_not_be_stored = run.has_begun_transaction() || run.journal_shows(may_prevent_storing);
        if may_not_be_stored {
            // The caller makes the copy, so the original does not have to be kept longer.
            run.state().ownership.set_has_copy(true);
            return Some(result.clone());
        }

        let has_copy = self.write_link_then_copy(result).await;
        run.state().ownership.set_has_copy(has_copy);
        None
    }

    /// Writes the link and then the copy. Returns `false` if there may be no copy, so the original has to be kept
    /// longer.
    ///
    /// If writing the link fails, no copy is written, because an operator's `forget` command would miss it.
    async fn write_link_then_copy(&self, result: &StoredResponse) -> bool {
        for hash in self.hashes_to_try().await {
            let Ok(linked) = self.write_link(hash).await else { return false };

            match self.write_and_register(self.copy_record(hash), result).await {
                Ok(Written::New) => return true,
                Ok(Written::Unneeded) => {
                    if let Linked::New { slot } = linked {
                        self.remove_links_after(hash, slot).await;
                    }
                    return true;
                }
                Ok(Written::KeyTaken) => continue,
                Err(_) => return false,
            }
        }
        false
    }

    /// Copies a result that the store already has.
    ///
    /// It is too late to keep the original longer, so only the copy can keep the key from running twice. The copy is
    /// therefore written even if its link is not.
    pub(crate) async fn keep(&self, result: &StoredResponse) {
        for hash in self.hashes_to_try().await {
            let (linked, written) =
                join(self.write_link(hash), self.write_and_register(self.copy_record(hash), result)).await;

            match written {
                Ok(Written::New) | Err(_) => return,
                Ok(Written::Unneeded) => {
                    if let Ok(Linked::New { slot }) = linked {
                        self.remove_links_after(hash, slot).await;
                    }
                    return;
                }
                Ok(Written::KeyTaken) => continue,
            }
        }
    }

    /// Returns the hashes under which to try to write the copy, in order.
    async fn hashes_to_try(&self) -> impl Iterator<Item = Uuid> + use<> {
        let mut first = self.hashes.primary;

        // The keying of fingerprints may have been switched on or off since an earlier attempt wrote its copy, under
        // another hash. That copy is used again. A second one would leave the first behind when the outer run cleans
        // up.
        if let Some(other) = self.hashes.other_keying
            && self.engine.store.fingerprint_keys().is_some()
            && let Ok(Some(_)) = self.read_copy(other).await
        {
            first = other;
        }
        iter::once(first).chain(self.hashes.fallback)
    }

    /// Writes the link to the copy with this hash into the first slot that no other work has taken.
    async fn write_link(&self, hash: Uuid) -> Result<Linked, StoreError> {
        for (slot, link) in self.link_records(hash).enumerate() {
            // A link needs no content, because its token is the hash of the copy.
            match self.write_and_register(link, &StoredResponse::not_replayable(StatusCode::OK)).await {
                Ok(Written::New) => return Ok(Linked::New { slot }),
                Ok(Written::Unneeded) => return Ok(Linked::Unneeded),
                Ok(Written::KeyTaken) => continue,
                // A slot that cannot be read counts as taken.
                Err(error) if error.is_damaged() => continue,
                Err(error) => return Err(error),
            }
        }
        Ok(Linked::NoFreeSlot)
    }

    /// Removes the old link of an existing copy that has just got a new link in `slot`.
    ///
    /// For example, an earlier attempt has found slot 0 taken, and has used slot 1. Slot 0 has become free since, so
    /// this attempt has linked the copy there too. A removal needs the link's token, so it cannot hit another copy's
    /// link.
    async fn remove_links_after(&self, hash: Uuid, slot: usize) {
        NestedCopy::remove_all(self.link_records(hash).skip(slot + 1)).await;
    }

    /// Writes a copy or a link, and lists it with the outer run, which removes it when it is no longer needed.
    async fn write_and_register(&self, record: NestedCopy, content: &StoredResponse) -> Result<Written, StoreError> {
        if self.has_outer_work_ended() {
            return Ok(Written::Unneeded);
        }

        let written = self.claim_and_complete(&record, content).await;
        if matches!(written, Ok(Written::KeyTaken)) {
            return written;
        }

        // Even a failed write may have reached the store.
        self.outer.state().copies.add(record.clone());
        // If the outer run has ended during the write, it may have missed this record when it removed its copies.
        if self.has_outer_work_ended() {
            record.remove().await;
        }
        written
    }

    /// Stores `content` as a completed record. A store can only complete a record that was claimed first.
    async fn claim_and_complete(&self, record: &NestedCopy, content: &StoredResponse) -> Result<Written, StoreError> {
        let NestedCopy { engine, id, token, .. } = record;
        let claim = Claim { likely_retention: None, ..Claim::new(*token, self.fingerprint, LEASE) };

        if let Claimed::Existing(existing) = engine.with_timeout("claim", engine.store.claim(id, &claim)).await? {
            let is_ours = existing.token == *token && self.is_for_this_input(&existing)?;
            if !is_ours {
                return Ok(Written::KeyTaken);
            }
            if matches!(existing.state, State::Completed(_)) {
                return Ok(Written::Unneeded);
            }
            // An earlier write has claimed the record without completing it, so this write finishes it.
        }

        let write = engine.store.complete(id, *token, content, NESTED_RETENTION);
        match engine.with_write_timeout(Some(content), "complete", write).await? {
            Fenced::Applied => Ok(Written::New),
            Fenced::Lost => Ok(Written::KeyTaken),
        }
    }

    /// Returns whether the outer key is completed or released, so that no attempt will read a copy.
    fn has_outer_work_ended(&self) -> bool {
        self.outer.state().copies.is_closed()
    }

    fn copy_record(&self, hash: Uuid) -> NestedCopy {
        self.record(copy_id(&self.nested_id, &hash), COPY_TOKEN)
    }

    /// Returns the record that the link to the copy with this hash would have in each slot.
    fn link_records(&self, hash: Uuid) -> impl Iterator<Item = NestedCopy> {
        link_ids(&self.nested_id).map(move |id| self.record(id, hash))
    }

    fn record(&self, id: RecordId, token: Uuid) -> NestedCopy {
        NestedCopy { engine: Arc::clone(&self.engine), id, token: Token::from_uuid(token), within: self.within.clone() }
    }
}

/// Returns whether the state of its steps may keep a run from storing even a successful result.
fn may_prevent_storing(journal: &Journal) -> bool {
    // `Effects` is ordered from harmless to worst. Each variant after `Finished` is a failure or an unknown outcome. A
    // restriction means that a step is unresolved, such as an earlier attempt's charge that this one has omitted.
    journal.effects() > Effects::Finished || journal.restriction(EndsWith::Success).is_some()
}
