//! An operator's commands for an abandoned key: settle it with a response, or release it.

use std::time::Duration;

use super::{ending::Ending, runs::Runs};
use crate::{
    response::StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, State, StoreError, Token},
};

/// The result of settling, releasing, erasing or forgetting a key.
#[must_use = "only `Done` means that the record was changed"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Settled {
    /// The key is now settled, released, erased or forgotten.
    Done,
    /// There is no record. Nothing was changed.
    Absent,
    /// The key is in flight, perhaps because a retry has just taken it over. Nothing was changed.
    InFlight,
    /// The key already has a response. Nothing was changed.
    Completed,
    /// The key was not released, because a transaction has committed a [receipt](crate::Attempt::commit_once). Settle
    /// the key, or let a retry finish it. Its record is kept until then.
    HasReceipt,
    /// The key is abandoned, so it has no response to erase or forget. Nothing was changed.
    Abandoned,
}

impl From<Fenced> for Settled {
    fn from(fenced: Fenced) -> Self {
        match fenced {
            Fenced::Applied => Self::Done,
            Fenced::Lost => Self::InFlight,
        }
    }
}

impl Runs {
    /// Stores a response for an abandoned record.
    pub(crate) async fn settle(&self, id: &RecordId, stored: StoredResponse) -> Result<Settled, StoreError> {
        match self.abandoned(id).await? {
            Ok(abandoned) => self.take_over_and_end(id, &abandoned, Ending::Complete(stored)).await,
            Err(otherwise) => Ok(otherwise),
        }
    }

    async fn take_over_and_end(
        &self,
        id: &RecordId,
        abandoned: &Record,
        ending: Ending,
    ) -> Result<Settled, StoreError> {
        // Taken over first, so that a late run in another process cannot believe that its own response was stored. If
        // this is interrupted, the record is kept forever. The service may have another policy than this layer, and a
        // key that has to be settled must not expire.
        let lease = Lease { unsettled: Duration::MAX, ..self.policy.lease() };
        let claim = Claim::new(Token::random(), abandoned.fingerprint, lease).replacing(abandoned.token);
        let settled = match self.with_timeout("claim", self.store.claim(id, &claim)).await {
            Err(error) => Err(error),
            Ok(Claimed::Existing(Record { state: State::Completed(_), .. })) => Ok(Settled::Completed),
            Ok(Claimed::Existing(record)) if record.token != claim.token => Ok(Settled::InFlight),
            // This includes a claim that the store repeated.
            Ok(_) => self.end_taken(id, &claim, &ending).await,
        };
        if matches!(settled, Err(_) | Ok(Settled::HasReceipt)) {
            // Abandoned again, so that you can retry before the lease ends.
            let _ = self.write(id, &claim, &Ending::Abandon, None).await;
        }
        settled
    }

    async fn end_taken(&self, id: &RecordId, claim: &Claim, ending: &Ending) -> Result<Settled, StoreError> {
        if let Ending::Release = ending {
            match self.with_timeout("lookup", self.store.receipts(id, claim.token)).await? {
                None => return Ok(Settled::InFlight),
                Some(receipts) if !receipts.is_empty() => return Ok(Settled::HasReceipt),
                Some(_) => {}
            }
        }
        self.write(id, claim, ending, None).await.map(Settled::from)
    }

    /// Removes an abandoned record, unless it has a receipt.
    pub(crate) async fn release(&self, id: &RecordId) -> Result<Settled, StoreError> {
        match self.abandoned(id).await? {
            // The takeover waits for a commit that is under way, and prevents later ones.
            Ok(abandoned) if self.keeps_receipts().await? => {
                self.take_over_and_end(id, &abandoned, Ending::Release).await
            }
            Ok(abandoned) => {
                self.with_timeout("release", self.store.release(id, abandoned.token)).await.map(Settled::from)
            }
            Err(otherwise) => Ok(otherwise),
        }
    }

    /// Returns the record if it is abandoned, and otherwise the reason why it cannot be settled.
    async fn abandoned(&self, id: &RecordId) -> Result<Result<Record, Settled>, StoreError> {
        let Some(record) = self.current_record(id).await? else { return Ok(Err(Settled::Absent)) };
        Ok(match record.state {
            State::Abandoned { .. } => Ok(record),
            State::InFlight { .. } => Err(Settled::InFlight),
            State::Completed(_) => Err(Settled::Completed),
        })
    }
}
