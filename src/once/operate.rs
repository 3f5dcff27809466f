//! What an application can do with a running `Once`: drain it, and look up, settle, release, erase or forget keys.

use std::{sync::Arc, time::Duration};

use serde_core::{Serialize, de::DeserializeOwned};

use super::{Once, future};
use crate::{
    key::Scope,
    run::{Erased, KeyStatus, Settled},
    store::{RecordId, StoreError},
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

    /// Stores a result for an abandoned key, after you have found out what its work did. Later calls get this result,
    /// so it must have the type that they expect.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the result cannot be written as JSON.
    pub async fn settle<T: Serialize + ?Sized>(&self, id: &RecordId, result: &T) -> Result<Settled, StoreError> {
        let json = serde_json::to_string(result).map_err(StoreError::rejected)?;
        self.engine.started().settle(id, future::stored_result(json)).await
    }

    /// Frees an abandoned key, after you have found out that its work did nothing. The next call runs as attempt 1,
    /// **and runs finished steps again**.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn release(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.started().release(id).await
    }

    /// Waits until all work has ended and its results are stored, for at most `deadline`. Returns how many runs are
    /// left. See [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "what is left is lost when the runtime ends"]
    pub fn drain(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        let executions = Arc::clone(&self.engine.executions);
        async move { executions.drain(deadline).await }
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
