//! An operator's commands for a *completed* record, which is an idempotency key with its stored response.
//!
//! | method | used to | a retry then |
//! | --- | --- | --- |
//! | `erase` | delete the data in a response | does not run again |
//! | `erase_scope` | do that for all keys of a user or tenant (a *scope*) | does not run again |
//! | `forget` | delete the whole record | runs as a new request |
//! | `replace_response` | correct a stored server error, for the `settle` command | gets the new response |
//!
//! `remove_completed` is the write behind `forget`, which the `release` command uses too.
//!
//! Each command reads the record first, and then writes with the record's *fencing token*, the unique ID of the run
//! that wrote it. If the record was replaced in between, the write has no effect, and returns `Fenced::Lost`.
//!
//! The first argument of `with_timeout` only labels a store call in logs and metrics.

use std::{sync::Arc, time::Duration};

use http::StatusCode;

use super::{
    checks::{check_lookup, check_no_hidden_steps, check_not_encrypted},
    listing::PAGE_SIZE,
    settle::Settled,
};
use crate::{
    key::{IdempotencyKey, Scope},
    purge::Purge,
    response::StoredResponse,
    run::{journal::last_calls::LookedUp, state::coordinator::Coordinator},
    store::{Cursor, Fenced, Filter, Inspect, Page, Phase, Record, RecordId, State, StoreError, Summary, Token},
};

/// How many tries `erase` makes if the record changes between its read and its write.
const MAX_TRIES: usize = 3;

/// The counts that [`erase_scope`](crate::IdempotencyLayer::erase_scope) returns.
#[must_use = "records without a response were not erased"]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erased {
    /// The number of completed records, whose responses were erased.
    pub completed: u64,
    /// The number of in-flight records, which were not erased.
    pub in_flight: u64,
    /// The number of abandoned records, which were not erased, because a retry needs their steps and receipts.
    pub abandoned: u64,
    /// The number of records that are damaged, or encrypted with a key that the store does not have.
    pub unreadable: u64,
}

impl Erased {
    /// Returns the number of records that were not erased. Erase the scope again after its in-flight and abandoned keys
    /// have been completed or settled.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.in_flight + self.abandoned + self.unreadable
    }
}

/// Erasing responses.
impl Coordinator {
    /// Replaces the response of a completed record with one that has only its status code.
    pub(crate) async fn erase(&self, id: &RecordId) -> Result<Settled, StoreError> {
        for _ in 0..MAX_TRIES {
            let Some(record) = self.current_record(id).await? else { return Ok(Settled::Absent) };
            let State::Completed(response) = &record.state else { return Ok(Settled::unchanged(&record)) };
            check_not_encrypted(response)?;

            let status_only = StoredResponse::not_replayable(response.status());
            let fenced = self.with_timeout("complete", self.store.erase(id, record.token, &status_only)).await?;
            if fenced == Fenced::Applied {
                return Ok(Settled::Done);
            }
        }
        Err(StoreError::unavailable("the record kept changing while it was erased"))
    }

    /// Erases the response of each completed record in a scope, and counts the other records.
    pub(crate) async fn erase_scope(&self, scope: &Scope) -> Result<Erased, StoreError> {
        let Some(store) = self.store.as_inspect() else {
            return Err(StoreError::rejected("this store cannot list its records"));
        };
        let mut filter = Filter::new().scope(scope.clone());
        // This asks the store to report if the server that answers is read-only. See `list_on_primary`.
        filter.primary_check = Some(Arc::default());

        let mut erased = Erased::default();
        let mut has_expired_records = false;
        let mut cursor = None;
        loop {
            let page = self.list_on_primary(store, scope, &mut filter, cursor.as_ref()).await?;
            erased.unreadable += page.unreadable;
            has_expired_records |= page.expired > 0;

            for summary in page.records {
                match self.erase_listed(scope, summary).await {
                    Ok(Settled::Done) => erased.completed += 1,
                    // The record may have expired since it was listed.
                    Ok(Settled::Absent) => has_expired_records = true,
                    Ok(Settled::Abandoned) => erased.abandoned += 1,
                    Ok(_) => erased.in_flight += 1,
                    Err(error) if error.is_damaged() => erased.unreadable += 1,
                    Err(error) => return Err(error),
                }
            }

            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }

        // An expired record counts as absent, but keeps its response until it is purged.
        if has_expired_records {
            Purge::new(Arc::clone(&self.store)).run().await?;
        }
        Ok(erased)
    }

    /// Lists a page of a scope. If the server is read-only, this makes the store find its primary, and lists again.
    ///
    /// After a failover, the old primary still serves reads, but lacks the newest records. Their responses would stay,
    /// although the result would say that nothing is left.
    async fn list_on_primary(
        &self,
        store: &dyn Inspect,
        scope: &Scope,
        filter: &mut Filter,
        after: Option<&Cursor>,
    ) -> Result<Page, StoreError> {
        let listed = self.with_timeout("lookup", store.list(filter, after, PAGE_SIZE)).await;
        let is_read_only = filter.primary_check.as_ref().is_some_and(|check| check.is_read_only());
        if !is_read_only {
            return listed;
        }

        // A write makes the store leave a demoted primary, or else fails. Later listings are not checked, because a
        // custom store may list on a replica on purpose.
        self.send_probe_write(scope).await?;
        filter.primary_check = None;
        self.with_timeout("lookup", store.list(filter, after, PAGE_SIZE)).await
    }

    /// Sends a write that changes nothing, because no record has its random fencing token.
    async fn send_probe_write(&self, scope: &Scope) -> Result<(), StoreError> {
        let id = RecordId::new(scope.clone(), IdempotencyKey::new("probe").expect("this is a valid key"));
        let response = StoredResponse::not_replayable(StatusCode::OK);
        let _: Fenced = self.with_timeout("complete", self.store.erase(&id, Token::random(), &response)).await?;
        Ok(())
    }

    /// Erases the response of a record in this scope, if its summary shows it as completed.
    async fn erase_listed(&self, scope: &Scope, summary: Summary) -> Result<Settled, StoreError> {
        match summary.phase {
            Phase::InFlight { .. } => Ok(Settled::InFlight),
            Phase::Abandoned { .. } => Ok(Settled::Abandoned),
            // A summary omits a long scope, so the ID takes the caller's.
            Phase::Completed { .. } => self.erase(&RecordId::new(scope.clone(), summary.key)).await,
        }
    }
}

/// Removing records, and replacing their responses.
impl Coordinator {
    /// Removes a completed record, so that its key counts as new.
    ///
    /// If the key is that of a `Once` job inside another request, that request keeps a copy of the result. The copy is
    /// removed too, because the job would otherwise be restored from it.
    pub(crate) async fn forget(&self, id: &RecordId, as_of: Option<LookedUp>) -> Result<Settled, StoreError> {
        let Some(record) = self.current_record(id).await? else { return Ok(Settled::Absent) };
        let State::Completed(_) = record.state else { return Ok(Settled::unchanged(&record)) };
        // `as_of` is the attempt that the operator has inspected. The record must still be that one.
        check_lookup(&record, as_of)?;
        check_no_hidden_steps(&record)?;

        // The copies go first, so that the command can be repeated after a failure.
        self.forget_copies(id).await?;
        self.remove_completed(id, record.token).await
    }

    /// Removes a completed record if it still has this fencing token.
    pub(super) async fn remove_completed(&self, id: &RecordId, token: Token) -> Result<Settled, StoreError> {
        let fenced = self.with_timeout("release", self.store.forget(id, token)).await?;
        if fenced == Fenced::Applied {
            return Ok(Settled::Done);
        }

        // There is no second try, because any response in the record now may belong to a second run of the key.
        let Some(current) = self.current_record(id).await? else { return Ok(Settled::Absent) };
        Ok(Settled::unchanged(&current))
    }

    /// Replaces the response of the completed record that the caller has read, and keeps the new one for `retention`.
    pub(super) async fn replace_response(
        &self,
        id: &RecordId,
        record: &Record,
        new_response: &StoredResponse,
        retention: Duration,
    ) -> Result<Settled, StoreError> {
        if let State::Completed(old_response) = &record.state {
            check_not_encrypted(old_response)?;
        }

        // The record gets a new token, so that a command which has read the old response no longer applies. A token
        // also counts the automatic recoveries of its record, and this is not one.
        let recoveries = 0;
        let new_token = record.token.replacement(recoveries);
        let call = self.store.amend(id, record.token, new_token, new_response, retention);
        let fenced = self.with_write_timeout(Some(new_response), "complete", call).await?;
        if fenced == Fenced::Applied {
            return Ok(Settled::Done);
        }

        // A store may send a call again after a broken connection. The second execution then finds the new token and
        // reports `Lost`, although the first has succeeded. So the record is read to tell.
        let Some(current) = self.current_record(id).await? else { return Ok(Settled::Absent) };
        let is_amended = current.token == new_token && matches!(current.state, State::Completed(_));
        Ok(if is_amended { Settled::Done } else { Settled::unchanged(&current) })
    }
}
