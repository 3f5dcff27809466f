//! The trait for stores that can complete a record in the same transaction as the handler's own writes.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use http::Extensions;

use super::{RecordId, Store, StoreError, Token};
use crate::response::StoredResponse;

/// A [`Store`] on a database that the handler can write to as well. The handler's writes and the completion of its
/// record commit together, or neither does.
///
/// Use it with [`IdempotencyLayer::transactional`](crate::IdempotencyLayer::transactional).
pub trait TransactionalStore: Store {
    /// Prepares the transaction of one run, and adds the handler's access to it to the extensions, where
    /// [`Attempt::transaction`](crate::Attempt::transaction) finds it.
    ///
    /// This neither blocks nor uses a connection. The transaction begins when the handler first uses it. Report each
    /// use to the [`TransactionMonitor`](super::TransactionMonitor).
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction>;
}

/// The transaction of one run, from the point of view of the layer, which ends it.
///
/// The layer keeps it until the handler's response is complete or has become a stream. After a call that ended the
/// transaction, the layer does not use it again. While the handler runs, the lease of the record is renewed outside of
/// the transaction. So the transaction must not lock the record before the commit.
///
/// If it is dropped before it has ended, it is rolled back. After a call that ended it or failed, the handler can no
/// longer use it. Anything that the handler still holds must return errors and must not begin another transaction.
///
/// # Cancel safety
///
/// If a call takes longer than the store's time limit, the layer drops its future and then the transaction. A dropped
/// commit counts as failed. Either it was sent and its reply is lost, or it is rolled back.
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
    /// Writes the completion into the transaction, fenced like [`Store::complete`], and commits both.
    ///
    /// # Errors
    ///
    /// Return [`StoreError::rejected`] if the store can never accept this response, for example because it is too long.
    /// The transaction is then unchanged, and the layer commits again with a response that says only that the request
    /// was completed. So check the response before you write anything.
    ///
    /// After any other error the transaction is rolled back, with one exception: if the commit was sent and its reply
    /// was lost, it may have succeeded. The record shows which. Until the outcome is known, the store must not apply
    /// any other write to the record. The layer relies on this: it calls [`renew`](Store::renew) with the same token,
    /// and if that returns [`Fenced::Lost`](super::Fenced::Lost), it reads the record to see whether the commit has
    /// succeeded.
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError>;

    /// Rolls back the handler's writes.
    ///
    /// If a run does not end in a commit, the layer calls this before it writes to the record. It cannot fail: if the
    /// rollback fails, the connection is closed, and the database rolls back by itself.
    async fn rollback(&mut self);

    /// Returns `true` if the handler has certainly not used the transaction. Its streamed response then starts at once,
    /// instead of waiting briefly for its end. The default returns `false`.
    fn is_untouched(&self) -> bool {
        false
    }
}

/// The outcome of a commit.
#[must_use = "only `Applied` means that the handler's writes stand"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Committed {
    /// The handler's writes and the completion are durable.
    Applied,
    /// The caller no longer owns the record. Everything was rolled back, and nothing was changed.
    Lost,
    /// The handler ended the transaction itself. Its writes may be committed or not, and the completion was not
    /// written. The layer gives up the claim so that the next attempt learns of this run.
    Ended,
    /// The handler never used the transaction, so there was nothing to commit. The completion still has to be written.
    Untouched,
}

macro_rules! forward {
    ($($pointer:ty),*) => {$(
        impl<S: TransactionalStore + ?Sized> TransactionalStore for $pointer {
            fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
                (**self).prepare(id, token, extensions)
            }
        }
    )*};
}

forward!(Arc<S>, Box<S>);
