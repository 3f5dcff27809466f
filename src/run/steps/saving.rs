//! Reads and writes the steps of a record.
//!
//! A write replaces the whole list. So a run writes one list at a time, and if another run has had the record, it first
//! adds the steps of that run.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::{
    sync::{Mutex as AsyncMutex, OnceCell},
    time::{Instant, sleep, timeout},
};

use super::{error::Failure, journal::Journal};
use crate::{
    response::StoredResponse,
    run::{
        Engine,
        writes::{FIRST_PAUSE, Reclaimed},
    },
    store::{Claim, Fenced, RecordId, StoreError, Token, steps::decode},
};

/// The steps of one run.
#[derive(Debug, Default)]
pub(in crate::run) struct Steps {
    journal: Mutex<Journal>,
    /// Set when the steps of earlier attempts are in the journal.
    pub(super) loaded: OnceCell<()>,
    writing: AsyncMutex<()>,
}

impl Steps {
    // A panic cannot leave it in an inconsistent state, because no code of the user runs under the lock.
    pub(in crate::run) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no step is being written.
    pub(in crate::run) async fn written(&self) {
        drop(self.writing.lock().await);
    }

    /// Returns whether a write has timed out and may still arrive.
    pub(in crate::run) fn has_unconfirmed_write(&self) -> bool {
        self.journal().unconfirmed.is_some()
    }
}

pub(super) fn unconfirmed() -> Failure {
    Failure::Store(StoreError::unavailable("an earlier write of the steps has timed out"))
}

impl Engine {
    /// Adds the steps in the record to the journal, if the record is ours.
    pub(in crate::run) async fn read_steps(
        &self,
        id: &RecordId,
        token: Token,
        steps: &Steps,
    ) -> Result<Fenced, StoreError> {
        let record = self.with_timeout("lookup", self.store.lookup(id)).await?;
        let Some(record) = record.filter(|record| record.token == token) else { return Ok(Fenced::Lost) };
        steps.journal().merge(record.decode_steps()?);
        if self.keeps_receipts().await? { self.read_receipts(id, token, steps).await } else { Ok(Fenced::Applied) }
    }

    /// Adds the receipts of the record to the journal, if the record is ours.
    pub(super) async fn read_receipts(&self, id: &RecordId, token: Token, steps: &Steps) -> Result<Fenced, StoreError> {
        let Some(receipts) = self.with_timeout("lookup", self.store.receipts(id, token)).await? else {
            return Ok(Fenced::Lost);
        };
        steps.journal().merge_receipts(receipts.iter().map(decode).collect::<Result<_, _>>()?);
        Ok(Fenced::Applied)
    }

    /// This is not observed as a store call, because a store nearly always knows it.
    pub(in crate::run) async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        timeout(self.policy.store_timeout, self.store.keeps_receipts()).await.map_err(StoreError::unavailable)?
    }

    /// Writes the steps of a run and renews its lease. Takes back a lost record if it can. Repeats this for at most the
    /// time limit of one call.
    pub(in crate::run) async fn save_steps(&self, id: &RecordId, token: Token) -> Result<(), Failure> {
        let steps = self.executions.used_steps(id, token).ok_or(Failure::Lost)?;
        let _writing = steps.writing.lock().await;
        let begun = Instant::now();
        let mut is_recovered = false;
        loop {
            // The run may have ended in the meantime.
            let (claim, _) = self.executions.steps(id, token).ok_or(Failure::Lost)?;
            match self.write_steps(id, &claim, &steps).await {
                Ok(Fenced::Applied) => return Ok(()),
                Ok(Fenced::Lost) if is_recovered => return Err(Failure::Lost),
                Ok(Fenced::Lost) => {
                    self.executions.set_lease_start(id, token, None);
                    match self.recover(id, &claim).await.map_err(Failure::Store)? {
                        Reclaimed::Ours => is_recovered = true,
                        Reclaimed::Taken | Reclaimed::Over => return Err(Failure::Lost),
                    }
                }
                Err(error) if error.is_rejected() && steps.journal().shrink() => {}
                Err(error) if !error.is_rejected() && begun.elapsed() < self.policy.store_timeout => {
                    sleep(FIRST_PAUSE).await;
                }
                Err(error) => return Err(Failure::Store(error)),
            }
        }
    }

    async fn write_steps(&self, id: &RecordId, claim: &Claim, steps: &Steps) -> Result<Fenced, StoreError> {
        let token = claim.token;
        if self.executions.is_shared(id, token) && self.read_steps(id, token, steps).await? == Fenced::Lost {
            return Ok(Fenced::Lost);
        }
        let (stored, finished, unsaved) = {
            let journal = steps.journal();
            (journal.encode(), journal.finished(), journal.unsaved())
        };
        let sent = Instant::now();
        let written = self.with_timeout("renew", self.store.renew(id, token, claim.lease, stored.as_ref())).await;
        match written {
            Ok(Fenced::Applied) => {
                self.executions.set_lease_start(id, token, Some(sent));
                let mut journal = steps.journal();
                if journal.unconfirmed.is_none_or(|count| count == finished) {
                    journal.mark_saved(&unsaved);
                }
            }
            Err(_) if stored.is_some() && sent.elapsed() >= self.policy.store_timeout => {
                steps.journal().unconfirmed.get_or_insert(finished);
            }
            Ok(Fenced::Lost) | Err(_) => {}
        }
        written
    }

    /// Returns the steps that the last write of an interrupted run carries. If another run has had the record, they
    /// could erase its steps, and [`save_shared_steps`](Self::save_shared_steps) writes them instead.
    pub(in crate::run) fn final_steps(&self, id: &RecordId, token: Token) -> Option<StoredResponse> {
        self.executions.used_steps(id, token).filter(|_| !self.executions.is_shared(id, token))?.journal().encode()
    }

    /// Tries once to save what an interrupted run has finished while another run had its record.
    pub(in crate::run) async fn save_shared_steps(&self, id: &RecordId, claim: &Claim) {
        if let Some(steps) = self.executions.used_steps(id, claim.token)
            && self.executions.is_shared(id, claim.token)
            && !steps.journal().unsaved().is_empty()
        {
            let _ = self.write_steps(id, claim, &steps).await;
        }
    }
}
