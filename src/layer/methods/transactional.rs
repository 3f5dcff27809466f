//! The constructor for transactional mode.

use std::{marker::PhantomData, sync::Arc};

use crate::{
    layer::{IdempotencyLayer, config::shared::Shared},
    store::{Store, TransactionalStore},
};

/// For older set-ups: transactional mode. A [resumable](Self::resumable) handler writes in `commit` instead.
impl<S: Store> IdempotencyLayer<S> {
    /// Creates a layer like [`new`](Self::new) that also commits a handler's writes to the store's database. The writes
    /// and the response commit together, or neither does.
    ///
    /// **A successful response commits the writes, even after an early `return Ok(..)`**, where sqlx alone would roll
    /// back. To undo them, return an error or call `rollback` on the transaction.
    ///
    /// The handler takes the transaction as an extractor, or gets it from
    /// [`Attempt::transaction`](crate::Attempt::transaction). The guide has [an
    /// example](crate::guide::transactions).
    ///
    /// If the status is 2xx or 3xx and the response is stored, the layer commits the transaction when the response is
    /// complete and before it is sent. It rolls the transaction back after any other response, an error, a panic or an
    /// incomplete body, and then treats the key as it would without a transaction. To commit with an error status or a
    /// gRPC error too, add [`Outcome::Done`](crate::Outcome::Done) to the extensions of the response.
    ///
    /// If the commit fails, all writes are rolled back, and the client gets
    /// [`NotCommitted`](crate::Rejection::NotCommitted) (503) instead of the response. The run counts as interrupted,
    /// because the handler may have called another service. The extensions of the 503 contain the cause as a
    /// [`StoreError`](crate::store::StoreError), for your log. If the reply to the commit is lost, the record shows
    /// whether it succeeded. A retry then gets the response if it did, and runs again if it did not.
    ///
    /// If the store is down and [`OnOutage::Proceed`](crate::OnOutage::Proceed) lets a request run anyway, that run has
    /// no transaction.
    #[must_use]
    pub fn transactional(store: S) -> Self
    where
        S: TransactionalStore,
    {
        let store = Arc::new(store);
        Self { shared: Shared::new(Arc::clone(&store) as _, Some(store), None), as_of: None, store: PhantomData }
    }
}
