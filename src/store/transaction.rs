//! The traits for stores that save a response in the handler's own database transaction.
//!
//! If a handler commits its writes, and the process dies before the response is stored, nobody can tell the retry what
//! has happened. In *transactional mode*, the response commits together with those writes, so either both exist or
//! neither does. Storing the response is called *completing* the record of the request's idempotency key.
//!
//! Before each *run* (one execution of the handler), the layer calls [`TransactionalStore::prepare`]. That creates two
//! handles to one transaction. The handler writes through one, and the layer keeps the other, a [`StoreTransaction`],
//! to commit or roll back.
//!
//! A request owns its record only for a renewable time, its *lease*, after which a retry may replace it. So the commit
//! checks the request's unique *fencing token*, and rolls everything back if the record has another one by then.
//!
//! The caller is `run/lifecycle/transaction.rs`, and the SQL stores share their implementation in `sql/transaction/`.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use http::Extensions;

use super::{RecordId, Store, StoreError, Token};
use crate::response::StoredResponse;

/// A [`Store`] that can store a response in the same database transaction as the handler's writes, as
/// [`IdempotencyLayer::transactional`](crate::IdempotencyLayer::transactional) requires.
pub trait TransactionalStore: Store {
    /// Prepares the transaction of one run, and inserts the handler's handle to it into `extensions`.
    ///
    /// [`Attempt::transaction`](crate::Attempt::transaction) takes the handle from there.
    ///
    /// This method must neither block nor use a connection. The transaction begins when the handler first uses it.
    /// Report each use to the [`TransactionMonitor`](super::TransactionMonitor).
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction>;
}

/// The layer's handle to a run's transaction, with which the layer commits or rolls back.
///
/// The layer does not use the handle again after a call that has ended the transaction. An implementation must follow
/// these rules:
///
/// * Do not lock the record before the commit, because the layer renews its lease outside the transaction.
/// * Roll back if the handle is dropped before the transaction has ended.
/// * Once a call has ended the transaction or has failed, the handler's handles must return errors, and must not begin
///   another transaction.
///
/// # Cancel safety
///
/// If a call exceeds the store timeout, the layer drops the call's future and then the transaction. A dropped commit
/// counts as failed: either the commit was sent and its reply is lost, or the transaction is rolled back.
///
/// # Example
///
/// ```
/// use std::time::Duration;
///
/// use async_trait::async_trait;
/// use tower_idempotency::{
///     StoredResponse,
///     store::{Committed, StoreError, StoreTransaction},
/// };
///
/// /// Measures how long commits take. It wraps the transaction of another store.
/// #[derive(Debug)]
/// struct Timed(Box<dyn StoreTransaction>);
///
/// #[async_trait]
/// impl StoreTransaction for Timed {
///     async fn commit(
///         &mut self,
///         response: &StoredResponse,
///         retention: Duration,
///     ) -> Result<Committed, StoreError> {
///         let start = std::time::Instant::now();
///         let committed = self.0.commit(response, retention).await;
///         println!("a commit took {:?}", start.elapsed());
///         committed
///     }
///
///     async fn rollback(&mut self) {
///         self.0.rollback().await;
///     }
/// }
/// ```
#[async_trait]
pub trait StoreTransaction: Send + Sync + fmt::Debug + 'static {
    /// Completes the record within the transaction, and commits that together with the handler's writes.
    ///
    /// The completion checks the fencing token, as [`Store::complete`] does.
    ///
    /// # Errors
    ///
    /// Return [`StoreError::rejected`] if the store can never accept this response, for example because it is too
    /// large, and leave the transaction unchanged. The layer then calls `commit` again, with a response that records
    /// only that the request was completed.
    ///
    /// After any other error, the transaction must be rolled back, unless the commit was sent and its reply was lost.
    /// Until the outcome of that commit is known, the store must not apply any other write to the record. The layer
    /// relies on this rule when it calls [`renew`](Store::renew) and reads the record to find out whether the commit
    /// succeeded.
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError>;

    /// Rolls back the handler's writes.
    ///
    /// If a run does not end in a commit, the layer calls this method before it writes to the record. The method cannot
    /// fail: if the rollback fails, close the connection, which makes the database roll back.
    async fn rollback(&mut self);

    /// Returns `true` only if the handler has definitely not used the transaction. Default: `false`.
    ///
    /// If the result is `true`, the layer starts to send a streamed response immediately, instead of first waiting
    /// briefly for the stream to end.
    fn is_untouched(&self) -> bool {
        false
    }
}

/// The result of [`StoreTransaction::commit`].
#[must_use = "only `Applied` means that the handler's writes were committed"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Committed {
    /// The handler's writes and the completion are durable.
    Applied,
    /// The caller no longer owns the record. Everything was rolled back, and nothing was changed.
    Lost,
    /// The handler ended the transaction itself. Its writes may or may not be committed, and the completion was not
    /// written. The layer abandons the record, so that the next attempt knows that it is a rerun.
    Ended,
    /// The handler never used the transaction, so there was nothing to commit. The completion still has to be written.
    Untouched,
}

/// Implements [`TransactionalStore`] for smart pointers to a store, by forwarding each method.
macro_rules! impl_transactional_store_for_pointers {
    ($($pointer:ty),*) => {$(
        impl<S: TransactionalStore + ?Sized> TransactionalStore for $pointer {
            fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
                (**self).prepare(id, token, extensions)
            }
        }
    )*};
}

impl_transactional_store_for_pointers!(Arc<S>, Box<S>);
