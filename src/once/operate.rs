//! What an application can do with a running `Once`: drain it, and look up or change keys and their steps.

use std::{sync::Arc, time::Duration};

use serde_core::{Serialize, de::DeserializeOwned};

use super::{Once, job::stored_result};
use crate::{
    key::Scope,
    run::{Erased, KeyStatus, LookedUp, Settled, StepChange},
    store::{Record, RecordId, StoreError},
};

/// Operating a running `Once`. [`OnceKey::id`](crate::OnceKey::id) gives you the `id` of a key.
impl Once {
    /// Returns what became of a key, without running anything and without comparing inputs.
    ///
    /// # Errors
    ///
    /// Fails if the store does. The error [is a rejection](StoreError::is_rejected) if the work is done, but its result
    /// is not a `T`.
    pub async fn status<T: DeserializeOwned>(&self, id: &RecordId) -> Result<KeyStatus<T>, StoreError> {
        self.engine
            .started()
            .status(id, |stored| serde_json::from_slice(&stored.body()).map_err(StoreError::rejected))
            .await
    }

    /// Returns a `Once` whose commands for an abandoned key are rejected if the key or the step may have run since this record
    /// was read. See [`IdempotencyLayer::as_of`](crate::IdempotencyLayer::as_of).
    #[must_use = "only the commands of the returned `Once` are checked"]
    pub fn as_of(&self, record: &Record) -> Self {
        Self { as_of: Some(LookedUp::of(record)), ..self.clone() }
    }

    /// Gives an unfinished step of an abandoned key its result, so the next call or recovery runs the rest of the work.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::settle_step`](crate::IdempotencyLayer::settle_step).
    pub async fn settle_step<T: Serialize + ?Sized>(
        &self,
        id: &RecordId,
        name: &str,
        result: &T,
    ) -> Result<Settled, StoreError> {
        self.engine.resume(id, Some(StepChange::result(name, result)?), self.as_of).await
    }

    /// Declares that an unfinished step of an abandoned key never took effect, so the next call or recovery **runs it
    /// again**.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::retract_step`](crate::IdempotencyLayer::retract_step).
    pub async fn retract_step(&self, id: &RecordId, name: &str) -> Result<Settled, StoreError> {
        self.engine.resume(id, Some(StepChange::retraction(name)), self.as_of).await
    }

    /// Lets the work of an abandoned key go on with the next call or recovery, even if you refuse reruns.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::resume`](crate::IdempotencyLayer::resume).
    pub async fn resume(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.resume(id, None, self.as_of).await
    }

    /// Stores a result for an abandoned key, after you have found out what its work did. Later calls get this result,
    /// so it must have the type that they expect.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the result cannot be written as JSON.
    pub async fn settle<T: Serialize + ?Sized>(&self, id: &RecordId, result: &T) -> Result<Settled, StoreError> {
        let json = serde_json::to_string(result).map_err(StoreError::rejected)?;
        self.engine.started().settle(id, stored_result(json), self.as_of).await
    }

    /// Frees an abandoned key, after you have found out that its work did nothing. The next call runs as attempt 1,
    /// **and runs finished steps again**, so this logs a warning that names them.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn release(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.started().release_as_of(id, self.as_of).await
    }

    /// Waits until all work has ended and its results are stored, for at most `deadline`. Returns how many runs are
    /// left. See [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "what is left is lost when the runtime ends"]
    pub fn drain(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        let active_runs = Arc::clone(&self.engine.active_runs);
        async move { active_runs.drain(deadline).await }
    }

    /// Deletes the result of finished work, and keeps its key. Later calls do not run, and get
    /// [`NotReplayable`](crate::Rejection::NotReplayable).
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::erase`](crate::IdempotencyLayer::erase).
    pub async fn erase(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.started().erase(id).await
    }

    /// [Erases](Self::erase) each result of a scope, and counts the records that it leaves.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::erase_scope`](crate::IdempotencyLayer::erase_scope).
    pub async fn erase_scope(&self, scope: &Scope) -> Result<Erased, StoreError> {
        self.engine.started().erase_scope(scope).await
    }

    /// Removes the key of finished work, so **the next call runs it again**, as attempt 1 and with all its steps.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::forget`](crate::IdempotencyLayer::forget).
    pub async fn forget(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.started().forget(id).await
    }
}
