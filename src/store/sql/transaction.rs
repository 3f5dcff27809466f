//! The transaction of one run. It begins when the handler first uses it, and the layer ends it.

use std::{
    fmt, io,
    ops::{Deref, DerefMut},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use http::Extensions;
use sqlx::{Database, Transaction};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::timeout,
};

use super::TransactionError;
use crate::{
    response::StoredResponse,
    store::{
        Committed, RecordId, StoreError, StoreTransaction, Token, TransactionMonitor,
        batch::{Call, Write, check_length},
    },
    task::sync::{to_end, to_end_with},
};

/// How long to wait for a rollback. After that the connection is left to the pool, which closes it if it is broken.
const ROLLBACK: Duration = Duration::from_secs(2);

/// What [`Transact::write`] has done.
pub(crate) enum Completion {
    /// It has completed the record, and committed in the same message.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    Committed,
    /// It has left the end of the transaction to the caller.
    Uncommitted(Committed),
}

/// What each database implements for the transactions of handlers.
#[async_trait]
pub(crate) trait Transact<DB: Database>: Send + Sync + 'static {
    /// Takes a connection and begins. The layer sets `ended` before it commits, when the handler can no longer use the
    /// transaction.
    async fn begin(&self, ended: &Arc<AtomicBool>) -> Result<Transaction<'static, DB>, sqlx::Error>;

    /// Refuses a response that the store can never accept.
    fn check_response(&self, response: &StoredResponse) -> Result<(), StoreError> {
        check_length(response)
    }

    /// Writes a completion, fenced, if the transaction is still the one that was begun. This is not retried, because an
    /// error makes the transaction unusable. It may commit too, unless the lease was ended: the layer does that when it
    /// stops waiting for the result.
    async fn write(&self, connection: &mut DB::Connection, completion: &Call) -> Result<Completion, StoreError>;

    /// Rolls back after [`write`](Self::write), and restores the session to the state in which the handler left it.
    /// This is never dropped half way.
    async fn roll_back(&self, transaction: Transaction<'static, DB>) {
        // If this fails, the connection is broken, and the pool closes it.
        let _ = self.undo(transaction).await;
    }

    /// Rolls back the handler's writes, because the handler asked for it or because its response does not commit them.
    async fn undo(&self, transaction: Transaction<'static, DB>) -> Result<(), sqlx::Error> {
        transaction.rollback().await
    }

    /// Converts the error of a failed commit.
    fn failed(&self, error: sqlx::Error) -> StoreError;
}

/// The transaction of a guarded run. It commits together with the response for the key, or not at all.
///
/// **The response decides, not the code path of the handler.** A successful response commits everything written so far,
/// even after an early `return Ok(..)`. An error response rolls it back. This differs from sqlx alone, which rolls back
/// a transaction that is not committed.
///
/// With [`IdempotencyLayer::transactional`](crate::IdempotencyLayer::transactional), the handler gets it from its
/// [`Attempt`](crate::Attempt::transaction). With the feature `axum` it is also an extractor. Clones are the same
/// transaction. It uses no connection before [`begin`](Self::begin). Each store has an alias for its own type, such as
/// `PostgresTransaction`.
///
/// ```
/// # #[cfg(feature = "sqlite")] {
/// use sqlx::{Database, Sqlite};
/// use tower_idempotency::{SqlTransaction, TransactionError};
///
/// /// Writes in the transaction of the run, no matter which function began it.
/// async fn book(transaction: &SqlTransaction<Sqlite>, amount: i64) -> Result<(), TransactionError> {
///     let mut tx = transaction.begin().await?;
///     sqlx::query("insert into charges (amount) values ($1)").bind(amount).execute(&mut *tx).await?;
///     Ok(())
/// }
/// # }
/// ```
pub struct SqlTransaction<DB: Database> {
    run: Arc<Shared<DB>>,
}

impl<DB: Database> Clone for SqlTransaction<DB> {
    fn clone(&self) -> Self {
        Self { run: Arc::clone(&self.run) }
    }
}

struct Shared<DB: Database> {
    database: Arc<dyn Transact<DB>>,
    id: RecordId,
    token: Token,
    /// Set before the layer ends the transaction. Anything that begins or is returned later is rolled back.
    ended: Arc<AtomicBool>,
    monitor: TransactionMonitor,
    slot: Arc<Mutex<Option<Transaction<'static, DB>>>>,
}

impl<DB: Database> Shared<DB> {
    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    /// Rolls back. This fails if the connection has ended, whatever the handler has made of that error.
    async fn roll_back(&self, transaction: Transaction<'static, DB>) -> Result<(), sqlx::Error> {
        self.monitor.set_write_lock(false);
        self.database.undo(transaction).await.inspect_err(|error| self.monitor.set_failed(super::is_transient(error)))
    }

    /// Takes the transaction out of its slot, unless it is in use.
    fn take(&self) -> Option<Transaction<'static, DB>> {
        self.slot.try_lock().ok()?.take()
    }
}

impl<DB: Database> SqlTransaction<DB> {
    /// Returns the transaction, and begins it on first use. Waits while another guard exists.
    ///
    /// Never commit it yourself, because the layer commits it if the response is successful. **An early `return Ok(..)`
    /// commits too**, while sqlx alone would roll back. To undo the writes, return an error or call
    /// [`rollback`](TransactionGuard::rollback). If you begin a transaction on the guard ([`sqlx::Connection::begin`]),
    /// it is a savepoint.
    ///
    /// # Errors
    ///
    /// Fails if no connection is available, or if the run has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is unchanged.
    pub async fn begin(&self) -> Result<TransactionGuard<DB>, TransactionError> {
        let mut slot = Arc::clone(&self.run.slot).lock_owned().await;
        if self.run.has_ended() {
            return Err(sqlx::Error::Io(io::Error::other("the run of this transaction has ended")).into());
        }
        if slot.is_none() {
            let begun = self.run.database.begin(&self.run.ended).await;
            self.run.monitor.set_failed(begun.is_err());
            *slot = Some(begun?);
            self.run.monitor.set_write_lock(DB::NAME == "SQLite");
        }
        self.run.monitor.record_use();
        Ok(TransactionGuard { slot: Some(slot), run: Arc::clone(&self.run) })
    }
}

impl<DB: Database> fmt::Debug for SqlTransaction<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqlTransaction").field("ended", &self.run.ended).finish_non_exhaustive()
    }
}

/// The transaction in use. Pass `&mut *guard` to queries as the connection. When it is dropped, the run gets the
/// transaction back.
///
/// ```
/// # #[cfg(feature = "sqlite")] {
/// use sqlx::{Connection, Sqlite};
/// use tower_idempotency::{TransactionError, TransactionGuard};
///
/// /// Writes a part that may fail on its own.
/// async fn add_bonus(tx: &mut TransactionGuard<Sqlite>) -> Result<(), TransactionError> {
///     let mut savepoint = tx.begin().await?;
///     match sqlx::query("insert into bonuses (points) values (10)").execute(&mut *savepoint).await {
///         Ok(_) => savepoint.commit().await?,
///         Err(_) => savepoint.rollback().await?,
///     }
///     Ok(())
/// }
/// # }
/// ```
pub struct TransactionGuard<DB: Database> {
    /// Always `Some` until the guard is dropped.
    slot: Option<OwnedMutexGuard<Option<Transaction<'static, DB>>>>,
    run: Arc<Shared<DB>>,
}

const TAKEN: &str = "the transaction is there until the guard is dropped";

impl<DB: Database> TransactionGuard<DB> {
    /// Rolls back what the run has written so far. The response is still stored, and retries get it.
    ///
    /// Call this before a successful response that should not write anything. Otherwise every successful response
    /// commits the handler's writes, even after an early `return`. Writes after another
    /// [`begin`](SqlTransaction::begin) count again.
    ///
    /// ```
    /// # #[cfg(feature = "sqlite")] {
    /// use tower_idempotency::{SqliteTransaction, TransactionError};
    ///
    /// async fn reserve(transaction: SqliteTransaction) -> Result<&'static str, TransactionError> {
    ///     let mut tx = transaction.begin().await?;
    ///     let taken = sqlx::query("update seats set taken = true where not taken").execute(&mut *tx).await?;
    ///     if taken.rows_affected() < 2 {
    ///         tx.rollback().await?;
    ///         return Ok("not enough seats for both of you, and none is taken");
    ///     }
    ///     Ok("reserved")
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks. The writes are rolled back in this case too.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the rollback continues.
    pub async fn rollback(mut self) -> Result<(), TransactionError> {
        let Some(transaction) = self.slot.as_deref_mut().and_then(Option::take) else { return Ok(()) };
        let run = Arc::clone(&self.run);
        // The connection must not return to its pool during the rollback.
        Ok(to_end(async move { run.roll_back(transaction).await }).await?)
    }

    /// Does nothing: the layer commits the transaction together with the response.
    ///
    /// ```
    /// # #[cfg(feature = "sqlite")] {
    /// use tower_idempotency::{SqliteTransaction, TransactionError};
    ///
    /// async fn create_charge(transaction: SqliteTransaction) -> Result<&'static str, TransactionError> {
    ///     let mut tx = transaction.begin().await?;
    ///     sqlx::query("insert into charges default values").execute(&mut *tx).await?;
    ///     // No `tx.commit()`, because a successful response commits.
    ///     Ok("charged")
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Never fails. It has the return type of the sqlx method with this name.
    #[deprecated(
        note = "remove this call; the layer commits the transaction together with a successful response. To undo the \
                writes, call `rollback` or return an error"
    )]
    #[expect(clippy::unused_async, reason = "as sqlx's method")]
    pub async fn commit(self) -> Result<(), TransactionError> {
        Ok(())
    }
}

impl<DB: Database> Deref for TransactionGuard<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &DB::Connection {
        self.slot.as_deref().and_then(Option::as_deref).expect(TAKEN)
    }
}

impl<DB: Database> DerefMut for TransactionGuard<DB> {
    fn deref_mut(&mut self) -> &mut DB::Connection {
        self.run.monitor.record_use();
        self.slot.as_deref_mut().and_then(Option::as_deref_mut).expect(TAKEN)
    }
}

impl<DB: Database> Drop for TransactionGuard<DB> {
    fn drop(&mut self) {
        drop(self.slot.take());
        // After the end of the run, only this guard can end the transaction. The flag is read after the slot is free,
        // and the layer looks at the slot after it has set the flag, so one of the two always sees the other.
        if self.run.has_ended() {
            drop(self.run.take());
        }
    }
}

impl<DB: Database> fmt::Debug for TransactionGuard<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TransactionGuard")
    }
}

/// Prepares the transaction of a run. Adds the handler's access to the extensions, and returns the layer's side.
pub(crate) fn prepare<DB: Database>(
    database: Arc<dyn Transact<DB>>,
    id: &RecordId,
    token: Token,
    extensions: &mut Extensions,
) -> Box<dyn StoreTransaction> {
    let shared = Arc::new(Shared {
        database,
        id: id.clone(),
        token,
        ended: Arc::default(),
        monitor: TransactionMonitor::of(extensions),
        slot: Arc::default(),
    });
    extensions.insert(SqlTransaction { run: Arc::clone(&shared) });
    Box::new(Run { shared })
}

/// The layer's side of a [`SqlTransaction`].
struct Run<DB: Database> {
    shared: Arc<Shared<DB>>,
}

#[async_trait]
impl<DB: Database> StoreTransaction for Run<DB> {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        // Checked first, so that a refused response leaves the transaction usable.
        self.shared.database.check_response(response)?;
        self.shared.ended.store(true, Ordering::SeqCst);
        let Ok(mut slot) = self.shared.slot.try_lock() else {
            return Err(StoreError::unavailable("the handler has returned, but something still holds its transaction"));
        };
        let Some(transaction) = slot.take() else { return Ok(Committed::Untouched) };
        drop(slot);
        let shared = Arc::clone(&self.shared);
        let completion = Call::new(&shared.id, Write::Complete(shared.token, response.clone(), retention));
        // The layer drops a call that takes too long, and the connection must be restored before it is used again.
        to_end_with(async move |caller| end(&*shared.database, transaction, &completion, || !caller.is_gone()).await)
            .await
    }

    async fn rollback(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        // If the transaction is in use, it is rolled back when its guard is dropped.
        if let Some(transaction) = self.shared.take() {
            // If this takes too long or fails, the transaction is dropped, and the pool takes care of its connection.
            let _ = timeout(ROLLBACK, self.shared.roll_back(transaction)).await;
        }
    }

    fn is_untouched(&self) -> bool {
        self.shared.slot.try_lock().is_ok_and(|slot| slot.is_none())
    }
}

impl<DB: Database> Drop for Run<DB> {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        drop(self.shared.take());
    }
}

impl<DB: Database> fmt::Debug for Run<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run").field("ended", &self.shared.ended).finish_non_exhaustive()
    }
}

/// Completes the record and commits, or rolls back.
///
/// If the layer no longer waits for the result, this does not commit. The layer may have seen that the record is in
/// flight, and relies on that.
async fn end<DB: Database>(
    database: &dyn Transact<DB>,
    mut transaction: Transaction<'static, DB>,
    completion: &Call,
    is_awaited: impl Fn() -> bool + Send,
) -> Result<Committed, StoreError> {
    let refused = match database.write(&mut transaction, completion).await {
        #[cfg(any(feature = "mysql", feature = "postgres"))]
        Ok(Completion::Committed) => return Ok(Committed::Applied),
        Ok(Completion::Uncommitted(Committed::Applied)) if is_awaited() => {
            let committed = transaction.commit().await;
            return committed.map(|()| Committed::Applied).map_err(|error| database.failed(error).into_unavailable());
        }
        Ok(Completion::Uncommitted(Committed::Applied)) => Err(StoreError::unavailable("the commit took too long")),
        Ok(Completion::Uncommitted(refused)) => Ok(refused),
        // The rejection is temporary, because another transaction may accept the response.
        Err(error) => Err(error.into_unavailable()),
    };
    database.roll_back(transaction).await;
    refused
}
