//! The constructor for transactional mode.

use std::{marker::PhantomData, sync::Arc};

use crate::{
    layer::{IdempotencyLayer, config::shared::Shared},
    store::{Store, TransactionalStore},
};

/// Transactional mode, a variant of plain mode. A [resumable](Self::resumable) handler writes in `commit` instead.
impl<S: Store> IdempotencyLayer<S> {
    /// Creates a layer like [`new`](Self::new) that also gives each handler a transaction on the store's database. The
    /// handler's writes and the stored response commit atomically.
    ///
    /// **A successful response commits the writes, even after an early `return Ok(..)`**, where sqlx alone would roll
    /// back. To discard the writes, return an error or call `rollback` on the transaction.
    ///
    /// The handler takes the transaction as an extractor, or gets it from
    /// [`Attempt::transaction`](crate::Attempt::transaction). [Transactional mode](crate::guide::transactions) has an
    /// example.
    ///
    /// The layer commits the transaction if the response has a 2xx or 3xx status and is to be stored. The commit
    /// happens after the response is complete and before it is sent. After any other response, an error, a panic or an
    /// incomplete body, the layer rolls the transaction back, and then treats the key as it would without a
    /// transaction. To commit despite an error status or a gRPC error, add [`Outcome::Done`](crate::Outcome::Done) to
    /// the response's extensions.
    ///
    /// If the commit fails, all writes are rolled back, and the client gets 503
    /// ([`NotCommitted`](crate::Rejection::NotCommitted)) instead of the handler's response. The run counts as
    /// interrupted, because the handler may have called another service. The 503 has the cause in its extensions as a
    /// [`StoreError`](crate::store::StoreError), so you can log it.
    ///
    /// If the database's reply to the commit is lost, the record shows whether the commit succeeded. A retry gets the
    /// stored response if it succeeded, and otherwise runs the handler again.
    ///
    /// If the store is down and the layer fails open ([`OnOutage::Proceed`](crate::OnOutage::Proceed)), the handler
    /// runs without a transaction.
    #[doc(alias = "atomic")]
    #[must_use]
    pub fn transactional(store: S) -> Self
    where
        S: TransactionalStore,
    {
        let store = Arc::new(store);
        Self { shared: Shared::new(Arc::clone(&store) as _, Some(store), None), as_of: None, store: PhantomData }
    }
}
