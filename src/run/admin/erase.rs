//! Erases the responses of completed keys, and forgets such keys.

use std::sync::Arc;

use super::settle::Settled;
use crate::{
    key::Scope,
    purge::Purge,
    response::StoredResponse,
    run::state::coordinator::Coordinator,
    store::{Fenced, Filter, Phase, Record, RecordId, State, StoreError, Token},
};

/// The number of records that are listed with one call.
const PAGE: usize = 256;

/// How often erasing reads a record that changes before it is written.
const MAX_TRIES: usize = 3;

/// What [`erase_scope`](crate::IdempotencyLayer::erase_scope) did, and which records it left as they were.
#[must_use = "records without a response were not erased"]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erased {
    /// The number of completed records. Each of them has only its status now.
    pub completed: u64,
    /// The number of records that are in flight. They keep their steps, and get a response later.
    pub in_flight: u64,
    /// The number of abandoned records. They keep their steps and receipts, which a retry needs.
    pub abandoned: u64,
    /// The number of records that are damaged, or encrypted with a key that the store does not have.
    pub unreadable: u64,
}

impl Erased {
    /// Returns the number of records that were not erased.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.in_flight + self.abandoned + self.unreadable
    }
}

impl Coordinator {
    /// Replaces the response of a completed record by its status.
    pub(crate) async fn erase(&self, id: &RecordId) -> Result<Settled, StoreError> {
        for _ in 0..MAX_TRIES {
            let (token, response) = match self.completed(id).await? {
                Ok(completed) => completed,
                Err(otherwise) => return Ok(otherwise),
            };
            if response.is_sealed() {
                // The service could not read a plain replacement.
                return Err(StoreError::damaged("the response is sealed, and the wrapper that opens it is missing"));
            }
            let status = StoredResponse::not_replayable(response.status());
            if self.with_timeout("complete", self.store.erase(id, token, &status)).await? == Fenced::Applied {
                return Ok(Settled::Done);
            }
        }
        Err(StoreError::unavailable("the record kept changing while it was erased"))
    }

    /// Erases each completed record of a scope, and counts the others.
    pub(crate) async fn erase_scope(&self, scope: &Scope) -> Result<Erased, StoreError> {
        let store =
            self.store.as_inspect().ok_or_else(|| StoreError::rejected("this store cannot list its records"))?;
        let filter = Filter::new().scope(scope.clone());
        let (mut erased, mut after, mut has_expired) = (Erased::default(), None, false);
        loop {
            let page = self.with_timeout("lookup", store.list(&filter, after.as_ref(), PAGE)).await?;
            erased.unreadable += page.unreadable;
            has_expired |= page.expired > 0;
            for record in page.records {
                let outcome = match record.phase {
                    Phase::InFlight { .. } => Ok(Settled::InFlight),
                    Phase::Abandoned { .. } => Ok(Settled::Abandoned),
                    // The list leaves out a long scope.
                    Phase::Completed { .. } => self.erase(&RecordId::new(scope.clone(), record.key)).await,
                };
                match outcome {
                    Ok(Settled::Done) => erased.completed += 1,
                    Ok(Settled::Absent) => has_expired = true,
                    Ok(Settled::Abandoned) => erased.abandoned += 1,
                    Ok(_) => erased.in_flight += 1,
                    Err(error) if error.is_damaged() => erased.unreadable += 1,
                    Err(error) => return Err(error),
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        if has_expired {
            // An expired record counts as absent, but still has its response.
            Purge::new(Arc::clone(&self.store)).run().await?;
        }
        Ok(erased)
    }

    /// Removes a completed record.
    pub(crate) async fn forget(&self, id: &RecordId) -> Result<Settled, StoreError> {
        let token = match self.completed(id).await? {
            Ok((token, _)) => token,
            Err(otherwise) => return Ok(otherwise),
        };
        Ok(match self.with_timeout("release", self.store.forget(id, token)).await? {
            Fenced::Applied => Settled::Done,
            // It is not tried again, because a response that is there now may be that of the second run.
            Fenced::Lost => self.completed(id).await?.err().unwrap_or(Settled::Completed),
        })
    }

    /// Returns the token and the response of a completed record, and otherwise the reason why there are none.
    async fn completed(&self, id: &RecordId) -> Result<Result<(Token, StoredResponse), Settled>, StoreError> {
        let Some(Record { token, state, .. }) = self.current_record(id).await? else { return Ok(Err(Settled::Absent)) };
        Ok(match state {
            State::Completed(response) => Ok((token, response)),
            State::Abandoned { .. } => Err(Settled::Abandoned),
            State::InFlight { .. } => Err(Settled::InFlight),
        })
    }
}
