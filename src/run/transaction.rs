//! Transactional mode: the writes of the work and its response commit together, or neither does.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use http::Extensions;

use super::{Ending, Reply, Run};
use crate::{
    observe::{self, Event, Outcome},
    reject::Rejection,
    response::StoredResponse,
    run::Attempt,
    store::{Committed, Fenced, Record, State, StoreError, TransactionMonitor},
};

impl Run {
    /// Returns what the work sees of this run. If the layer is transactional, this prepares the transaction, which
    /// begins when the work first uses it.
    ///
    /// # Errors
    ///
    /// Fails if the store panicked. Then the run has ended.
    pub(crate) async fn attempt(&mut self) -> Result<Attempt, Rejection> {
        let mut transaction = Extensions::new();
        if let Some(store) = &self.engine.transactions {
            // The store may fail in any way, and a panic here would block the key for its lease.
            let prepare = || store.prepare(&self.id, self.claim.token, &mut transaction);
            let Ok(prepared) = catch_unwind(AssertUnwindSafe(prepare)) else {
                let _ = Box::pin(self.end_without_effect()).await;
                return Err(Rejection::StoreUnavailable);
            };
            self.transaction = Some(Box::new(prepared));
            self.supervision().monitor = Some(TransactionMonitor::of(&mut transaction));
        }
        Ok(Attempt {
            id: self.id.clone(),
            number: self.attempt,
            token: Some(self.claim.token),
            transaction,
            fingerprint: self.claim.fingerprint,
            engine: Some(Arc::clone(&self.engine)),
        })
    }

    /// Ends the transaction of the work, if there is one, with its response. If `commits` returns `false`, the writes are
    /// rolled back. Returns the response if it was not committed, and [`complete`](Self::complete) has to store it.
    ///
    /// # Errors
    ///
    /// Returns the reply that the caller gets instead, as [`commit`](Self::commit) does.
    // Separate from `complete`, because otherwise the future of each request would contain that future twice.
    pub(crate) async fn finish(
        &mut self,
        response: StoredResponse,
        commits: impl FnOnce(&StoredResponse) -> bool,
    ) -> Result<Option<StoredResponse>, Reply> {
        if self.transaction.is_none() {
            return Ok(Some(response));
        }
        let commits = commits(&response);
        // Boxed, because a layer without transactions does not need the space.
        Box::pin(self.commit(response, commits, &mut None::<()>)).await
    }

    /// Commits the writes of the work together with the completion, or rolls them back if `commits` is `false`. If
    /// nothing was committed, returns the response, whose completion still has to be written.
    ///
    /// `holding` is something that may still use the transaction, such as a body that is still being produced. It is
    /// dropped before anything else needs the store.
    ///
    /// # Errors
    ///
    /// If it is not known that the commit succeeded, returns the reply that the caller gets instead of the response.
    pub(crate) async fn commit<T>(
        &mut self,
        mut response: StoredResponse,
        commits: bool,
        holding: &mut Option<T>,
    ) -> Result<Option<StoredResponse>, Reply> {
        if !commits {
            self.roll_back().await;
            return Ok(Some(response));
        }
        if self.has_open_transaction() && self.engine.executions.has_commit_in_doubt(&self.id, self.claim.token) {
            *holding = None;
            self.abandon().await;
            return Err(Reply::Refused(Rejection::NotCommitted));
        }
        let Some(mut transaction) = self.transaction.take() else { return Ok(Some(response)) };
        let retention = self.engine.policy.retention;
        let mut committed =
            self.engine.with_write_timeout(Some(&response), "commit", transaction.commit(&response, retention)).await;
        if committed.as_ref().is_err_and(StoreError::is_rejected) {
            response = StoredResponse::not_replayable(response.status());
            committed = self
                .engine
                .with_write_timeout(Some(&response), "commit", transaction.commit(&response, retention))
                .await;
        }
        // Dropped before anything else is written, because it may have locked the record.
        drop(transaction);
        let record = match committed {
            Ok(Committed::Untouched) => return Ok(Some(response)),
            Ok(Committed::Applied) => {
                self.execution = None;
                observe::set_outcome(Outcome::Completed);
                return Ok(None);
            }
            Ok(Committed::Lost) => {
                observe::emit(&Event::LeaseLost(&self.id));
                let record = self.look_up().await.ok().flatten();
                if record.is_none() {
                    // The work may have taken effect elsewhere, so its key must not stay free.
                    let _ = self.engine.abandon(&self.id, &self.claim).await;
                }
                self.execution = None;
                record
            }
            Ok(Committed::Ended) => {
                *holding = None;
                self.abandon().await;
                None
            }
            Err(error) => {
                *holding = None;
                self.supervision().cause = Some(error);
                // This write is fenced, so its result shows whether the commit succeeded. The key is not freed, because
                // the work may have taken effect elsewhere.
                match self.end(Ending::Abandon).await {
                    Fenced::Applied => None,
                    Fenced::Lost => match self.look_up().await.ok().flatten() {
                        Some(Record { token, state: State::Completed(_), .. }) if token == self.claim.token => {
                            observe::set_outcome(Outcome::Completed);
                            return Ok(None);
                        }
                        record => record.filter(|record| record.token != self.claim.token),
                    },
                }
            }
        };
        // The response would claim that something was done, so it must not be sent.
        let superseding = record.and_then(|record| self.reply_of(record));
        Err(superseding.unwrap_or(Reply::Refused(Rejection::NotCommitted)))
    }

    /// Returns whether the work may have writes that wait for a commit.
    pub(crate) fn has_open_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| !transaction.is_untouched())
    }

    /// Rolls back the transaction of the work, if there is an open one.
    pub(super) async fn roll_back(&mut self) {
        if let Some(mut transaction) = self.transaction.take() {
            let rolled_back = Box::pin(async move {
                transaction.rollback().await;
                Ok(())
            });
            // If this takes too long, the transaction is dropped, which also rolls it back.
            let _ = Box::pin(self.engine.with_timeout("rollback", rolled_back)).await;
        }
    }
}
