//! Ends a request in transactional mode, where the handler's database writes and its response commit together.
//!
//! The *record* of the request's idempotency key is in the same database. One commit saves the writes and *completes*
//! the record by storing the response, so a crash cannot fall between the two.
//!
//! The hard case is a commit that does not report a success, for example after a timeout. It may have happened anyway.
//! The client must get "201 created" only if it has, so [`Run::end_after_unconfirmed_commit`] finds out.

use super::{AbandonAs, remove_unneeded_copies};
use crate::{
    observe::{self, Event, Outcome},
    reject::Rejection,
    response::StoredResponse,
    run::{
        lifecycle::{run::Run, writes},
        rules::{
            admission::Reply,
            final_write::{FinalWrite, ResponseKind},
        },
    },
    store::{Committed, State, StoreError, monitor::CommitRefusal},
};

/// What the commit of the work's transaction means for the record.
pub(super) enum CommitOutcome {
    /// The writes and the response are durable, so the record is completed.
    Completed,
    /// No writes were committed, and the response can be stored without them.
    NeedsFinalWrite,
    /// The commit has failed, or it has succeeded and its reply was lost.
    Unconfirmed { cause: Option<StoreError> },
}

impl Run {
    /// Commits the work's writes together with `response`, if the run has a transaction.
    pub(super) async fn commit_work(&mut self, response: &mut StoredResponse, kind: ResponseKind) -> CommitOutcome {
        if self.transaction.is_none() {
            return CommitOutcome::NeedsFinalWrite;
        }

        // An *explicit error* is one that the code has declared to be its final answer. A `recover` function, which
        // finishes or undoes crashed work, reports every response as such, so its successes are told apart by status.
        let is_recover_success = self.context.engine.role.may_compensate() && response.status().as_u16() < 400;
        let is_explicit_error = kind == ResponseKind::ExplicitError && !is_recover_success;

        let error = match Box::pin(self.commit(response)).await {
            Ok(Committed::Applied) => return CommitOutcome::Completed,
            Ok(Committed::Untouched) => return CommitOutcome::NeedsFinalWrite,
            Ok(Committed::Lost | Committed::Ended) => return CommitOutcome::Unconfirmed { cause: None },
            Err(error) => error,
        };

        // For example, an insert has violated a unique index, and the handler has declared its 409 final. PostgreSQL
        // refuses to commit after that. Every retry would end in the same way, so the 409 is stored without the writes.
        if is_explicit_error && self.context.commit_refusal() == Some(CommitRefusal::FailedStatement) {
            self.warn(&Event::WritesRolledBack(self.id()));
            return CommitOutcome::NeedsFinalWrite;
        }
        CommitOutcome::Unconfirmed { cause: Some(error) }
    }

    /// Ends a run whose commit has completed the record, even if its response is still being produced.
    pub(super) fn end_after_commit(&mut self, final_write: &FinalWrite) {
        self.context.state().work.set_key_closed();
        let run_guard = self.run_guard.take();
        // This needs the guard to make a graceful shutdown wait for its task. Dropping the guard then ends the run.
        remove_unneeded_copies(&self.context, final_write, run_guard.as_ref());
        drop(run_guard);
        observe::set_outcome(Outcome::Completed);
    }

    /// Ends a run whose commit has not reported a success.
    ///
    /// # Errors
    ///
    /// Fails unless the record shows that the commit has succeeded after all. The work's response would claim that its
    /// writes are saved, so it must not be sent.
    pub(super) async fn end_after_unconfirmed_commit(&mut self, cause: Option<StoreError>) -> Result<(), Reply> {
        if let Some(refusal) = self.context.commit_refusal()
            && let Some(cause) = &cause
        {
            self.warn(&match refusal {
                CommitRefusal::Constraint => Event::ConstraintViolated(self.id(), cause),
                CommitRefusal::Conflict | CommitRefusal::FailedStatement => Event::TransactionAborted(self.id(), cause),
            });
        }
        let not_committed = Reply::Rejected(Rejection::NotCommitted, cause);

        // Give the record up for the next attempt. That write doubles as a test, because the store only applies it if
        // the commit has not completed the record. The record is not deleted, because the work may have had side
        // effects outside the database.
        self.context.state().ownership.enter_stage_for(&FinalWrite::Abandon);
        if !self.end_with_write(&FinalWrite::Abandon, AbandonAs::Release).await.is_superseded() {
            return Err(not_committed);
        }

        // Either the commit has completed the record, or another run has taken it over.
        let Ok(Some(record)) = self.context.engine.look_up(&self.context.id).await else {
            self.warn(&Event::LeaseLost(self.id()));
            return Err(not_committed);
        };
        let is_own_record = record.token == self.context.token();
        if is_own_record && matches!(record.state, State::Completed(_)) {
            observe::set_outcome(Outcome::Completed);
            return Ok(());
        }

        self.warn(&Event::LeaseLost(self.id()));
        if is_own_record {
            return Err(not_committed);
        }
        Err(writes::reply_from_successor(&self.context, record).unwrap_or(not_committed))
    }
}
