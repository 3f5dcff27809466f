//! An open sqlx transaction that leaves its connection clean, however it ends.
//!
//! When a store begins a transaction for the application, it also changes the session, so that no write can commit by
//! itself if the transaction ends early. sqlx knows nothing of that. Its own rollback would return the changed session
//! to the pool. So [`OpenTransaction`] wraps sqlx's transaction, and *restores the session* even when it is dropped.
//!
//! The first `impl` block serves all such transactions. The second serves *transactional mode*, in which the
//! idempotency layer commits a handler's writes together with its response. There, the handler writes through a series
//! of *guards*. A guard's `commit` sends nothing, and only says that its writes are to be kept. [`Uncommitted`] tracks
//! the rest:
//!
//! | event | `uncommitted` afterwards | how the latest guard's writes would be undone |
//! | --- | --- | --- |
//! | the first guard starts | `All` | by rolling back the whole transaction |
//! | a guard commits | `Nothing` | they are kept |
//! | a later guard starts | `SinceSavepoint` | by returning to the savepoint that was set for it |

use std::sync::Arc;

use sqlx::{Database, Transaction};
use tokio::{runtime::Handle, task::JoinSet};

use super::{
    database::{Completion, Sessions, Transact},
    unattended::finish_or_close,
};
use crate::store::{Committed, StoreError, batch::Call, home::Home};

const SET_SAVEPOINT: &str = "savepoint tower_idempotency_guard";

/// Releases the savepoint of the previous guard first, because PostgreSQL holds a lock for each savepoint.
const REPLACE_SAVEPOINT: &str = "release savepoint tower_idempotency_guard; savepoint tower_idempotency_guard";

const RETURN_TO_SAVEPOINT: &str = "rollback to savepoint tower_idempotency_guard";

const NOT_ENDED: &str = "the transaction is there until it is being ended";

/// An open transaction. If it is dropped, it is rolled back and its session is restored in the background.
///
/// `S` is the code for its database. The default is the trait of transactional mode.
pub(crate) struct OpenTransaction<DB: Database, S: Sessions<DB> + ?Sized = dyn Transact<DB>> {
    /// Always `Some` until the transaction is being ended.
    transaction: Option<Transaction<'static, DB>>,
    database: Arc<S>,
    /// What `Transact::count_writes` returned at the start, or `None` if it was not called.
    writes_at_start: Option<i64>,
    /// The writes of the latest guard, until that guard commits them. `Shared::begin` sets this to `All`, and
    /// `TransactionGuard::commit` to `Nothing`.
    pub(super) uncommitted: Uncommitted,
    /// Whether the savepoint of an earlier guard is known to exist.
    has_savepoint: bool,
}

/// Which writes of a transaction are undone unless their guard commits.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Uncommitted {
    /// The latest guard has committed, or has been undone.
    Nothing,
    /// No guard has committed, so a rollback undoes the latest one, which therefore needs no savepoint.
    All,
    /// An earlier guard has committed, and the latest one began with a savepoint.
    SinceSavepoint,
}

impl<DB: Database, S: Sessions<DB> + ?Sized> OpenTransaction<DB, S> {
    /// Begins a transaction.
    ///
    /// A store that several Tokio runtimes use does its work on a dedicated thread. The transaction then begins there
    /// too, because it may open a connection, which stalls whenever the runtime that opened it is blocked.
    pub(crate) async fn begin(database: Arc<S>) -> Result<Self, sqlx::Error> {
        let store_thread = database.home().and_then(Home::enter_store_thread);
        let sessions = Arc::clone(&database);
        let begin = async move {
            let transaction = database.begin().await?;
            Ok(Self {
                transaction: Some(transaction),
                database,
                writes_at_start: None,
                uncommitted: Uncommitted::Nothing,
                has_savepoint: false,
            })
        };
        let Some(store_thread) = store_thread else { return begin.await };

        // If this call is dropped, the `JoinSet` stops its task. `finish_or_close` then continues in the background,
        // where it also gives up on a dead connection.
        let mut task = JoinSet::new();
        task.spawn_on(async move { finish_or_close(sessions.server(), begin).await }, &store_thread.0);
        let joined = task.join_next().await.expect("the set has a task");
        joined.map_err(|error| sqlx::Error::Io(error.into()))?
    }

    pub(crate) fn connection(&self) -> &DB::Connection {
        self.transaction.as_ref().expect(NOT_ENDED)
    }

    pub(crate) fn connection_mut(&mut self) -> &mut DB::Connection {
        self.transaction.as_mut().expect(NOT_ENDED)
    }

    /// Rolls back and restores the session, as [`Sessions::undo`] describes. This must not be cancelled.
    pub(crate) async fn undo(self) -> Result<(), sqlx::Error> {
        let (database, transaction) = self.into_parts();
        database.undo(transaction).await
    }

    /// Unwraps the sqlx transaction. The caller then has to end that transaction, and to restore the session.
    pub(crate) fn into_parts(mut self) -> (Arc<S>, Transaction<'static, DB>) {
        (Arc::clone(&self.database), self.transaction.take().expect(NOT_ENDED))
    }
}

/// The methods that only transactional mode needs.
impl<DB: Database> OpenTransaction<DB> {
    /// Begins a run's transaction. If `counts_writes` is set, this also reads the write count, with which
    /// [`has_written`](Self::has_written) compares later.
    pub(super) async fn begin_counting(
        database: Arc<dyn Transact<DB>>,
        counts_writes: bool,
    ) -> Result<Self, sqlx::Error> {
        let mut open = Self::begin(database).await?;
        if counts_writes {
            let connection = open.transaction.as_mut().expect(NOT_ENDED);
            let is_new = true;
            open.writes_at_start = Some(open.database.count_writes(connection, is_new).await?);
        }
        Ok(open)
    }

    /// Returns whether the transaction has written since it began. Without a count from its start, this assumes so.
    pub(super) async fn has_written(&mut self) -> Result<bool, sqlx::Error> {
        let connection = self.transaction.as_mut().expect(NOT_ENDED);
        let is_new = false;
        let writes = self.database.count_writes(connection, is_new).await?;
        Ok(self.writes_at_start != Some(writes))
    }

    /// Sets the savepoint to which the next guard returns unless it commits.
    pub(super) async fn set_savepoint(&mut self) -> Result<(), sqlx::Error> {
        let statements = if self.has_savepoint { REPLACE_SAVEPOINT } else { SET_SAVEPOINT };

        // If this call fails or is cancelled, the savepoint may be gone, and releasing it again would fail.
        self.has_savepoint = false;
        let connection = self.transaction.as_mut().expect(NOT_ENDED);
        self.database.send(connection, statements).await?;

        self.has_savepoint = true;
        self.uncommitted = Uncommitted::SinceSavepoint;
        Ok(())
    }

    /// Undoes the writes of a guard that has a savepoint and has not committed. If this is cancelled, the next call
    /// repeats it.
    pub(super) async fn return_to_savepoint(&mut self) -> Result<(), sqlx::Error> {
        if self.uncommitted == Uncommitted::SinceSavepoint {
            let connection = self.transaction.as_mut().expect(NOT_ENDED);
            self.database.send(connection, RETURN_TO_SAVEPOINT).await?;
            self.uncommitted = Uncommitted::Nothing;
        }
        Ok(())
    }

    /// Stores the response (`completion`) and commits, or rolls back. This must not be cancelled.
    ///
    /// `is_awaited` returns whether the layer is still waiting for the result. If the layer has timed out, this rolls
    /// back. The layer may already have checked that no response is stored, and a late commit would contradict that.
    ///
    /// Every error is converted to `unavailable`, which invites a retry, because another transaction may succeed.
    pub(super) async fn commit(
        mut self,
        completion: &Call,
        is_awaited: impl Fn() -> bool + Send,
    ) -> Result<Committed, StoreError> {
        // The last guard may have been dropped without `commit`, and its writes must not be committed here.
        if let Err(error) = self.return_to_savepoint().await {
            return Err(self.database.to_store_error(error).into_unavailable());
        }

        let connection = self.transaction.as_mut().expect(NOT_ENDED);
        let written = self.database.write(connection, completion).await;

        // From here on, this function ends the transaction itself, so the drop of `self` must not undo it.
        let transaction = self.transaction.take().expect(NOT_ENDED);
        // The arms that return have committed, or have tried to. All others continue to the rollback below.
        let outcome = match written {
            #[cfg(any(feature = "mysql", feature = "postgres"))]
            Ok(Completion::Committed) => return Ok(Committed::Applied),
            Ok(Completion::Uncommitted(Committed::Applied)) if is_awaited() => {
                return match self.database.commit(transaction).await {
                    Ok(()) => Ok(Committed::Applied),
                    Err(error) => Err(self.database.to_store_error(error).into_unavailable()),
                };
            }
            Ok(Completion::Uncommitted(Committed::Applied)) => Err(StoreError::unavailable("the commit timed out")),
            Ok(Completion::Uncommitted(not_applied)) => Ok(not_applied),
            Err(error) => Err(error.into_unavailable()),
        };

        self.database.roll_back(transaction).await;
        outcome
    }
}

impl<DB: Database, S: Sessions<DB> + ?Sized> Drop for OpenTransaction<DB, S> {
    fn drop(&mut self) {
        let Some(transaction) = self.transaction.take() else { return };

        // If the runtime is shutting down, sqlx closes the connection.
        if Handle::try_current().is_err() {
            return;
        }

        let database = Arc::clone(&self.database);
        let undo = async move { database.undo(transaction).await };
        // Dropping this future moves the rollback to the background.
        drop(finish_or_close(self.database.server(), undo));
    }
}
