//! Erases results, and forgets keys so that their work runs again.

use super::Once;
use crate::{
    key::Scope,
    run::{Erased, Settled},
    store::{RecordId, StoreError},
};

/// Erasing and forgetting. [`OnceKey::id`](crate::OnceKey::id) gives you the `id`.
impl Once {
    /// Drops the result of finished work, and keeps its key. Later calls do not run, and get
    /// [`NotReplayable`](crate::Rejection::NotReplayable).
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::erase`](crate::IdempotencyLayer::erase).
    pub async fn erase(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.erase(id).await
    }

    /// [Erases](Self::erase) each result of a scope, and counts the records that it leaves.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::erase_scope`](crate::IdempotencyLayer::erase_scope).
    pub async fn erase_scope(&self, scope: &Scope) -> Result<Erased, StoreError> {
        self.engine.erase_scope(scope).await
    }

    /// Removes the key of finished work, so **the next call runs it again**, as attempt 1 and with all its steps.
    ///
    /// # Errors
    ///
    /// See [`IdempotencyLayer::forget`](crate::IdempotencyLayer::forget).
    pub async fn forget(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.forget(id).await
    }
}
