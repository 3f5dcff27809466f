//! The state of the transaction that a handler and the idempotency layer share.
//!
//! In *transactional mode*, a handler's writes commit together with its stored response. One execution of the handler
//! is a *run*. The run's open transaction lies in a [`Slot`] behind an async mutex, and two parties reach for it:
//!
//! * The handler calls `SqlTransaction::start`, which locks the slot and returns the lock as a *guard*. The guard's
//!   `commit` only marks its writes as kept. A handler can use several guards, one after another.
//! * The layer takes the transaction out of the slot when the run ends, and commits it or rolls it back.
//!
//! The layer does not see what the handler does with a guard. So this file reports to a [`TransactionMonitor`], which
//! the layer reads: whether the transaction is open, and whether it has failed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sqlx::{Connection, Database};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, TryLockError},
    time::{Instant, timeout},
};

use super::{
    database::Transact,
    open::{OpenTransaction, Uncommitted},
    unattended::{FinishOrClose, finish_or_close},
};
use crate::{
    observe::Event,
    store::{RecordId, Token, TransactionMonitor, monitor::Hold},
};

/// How often a `start` that waits for a guard checks whether its own caller holds that guard.
const DEADLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long `start` waits at most for a guard that is not being used.
const IDLE_GUARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Holds a run's transaction while it is open. The slot is empty before the first `start`, and after a rollback.
pub(super) type Slot<DB> = Option<OpenTransaction<DB>>;

/// The state behind all clones of one `SqlTransaction`.
pub(super) struct Shared<DB: Database> {
    pub(super) database: Arc<dyn Transact<DB>>,
    pub(super) id: RecordId,
    /// The value that proves that this run owns the row `id`, as it was when the transaction was prepared.
    pub(super) token: Token,
    /// Set before the layer tries to take the transaction. If a guard holds the slot then, that guard's drop sees this
    /// flag and rolls back.
    has_run_ended: AtomicBool,
    /// Set if the server or the driver has ended the transaction. The run then cannot begin another, and commits
    /// nothing.
    is_lost: AtomicBool,
    /// Whether the layer may ask if the transaction has written, which needs a count of writes from its start.
    counts_writes: bool,
    pub(super) monitor: TransactionMonitor,
    pub(super) slot: Arc<Mutex<Slot<DB>>>,
}

impl<DB: Database> Shared<DB> {
    pub(super) fn new(
        database: Arc<dyn Transact<DB>>,
        id: RecordId,
        token: Token,
        monitor: TransactionMonitor,
        counts_writes: bool,
    ) -> Self {
        Self {
            database,
            id,
            token,
            has_run_ended: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            counts_writes,
            monitor,
            slot: Arc::default(),
        }
    }

    /// Locks the slot. If a guard exists, this waits until that guard is dropped.
    ///
    /// A handler that calls `start` while it still holds a guard would wait here forever. So the wait is interrupted at
    /// intervals to look at the existing guard:
    ///
    /// * If it has been used since the last look, the wait continues.
    /// * If it has been unused for [`IDLE_GUARD_TIMEOUT`], the call fails.
    /// * If the handler is waiting for nothing but this call, the call fails at once.
    pub(super) async fn lock(&self) -> Result<OwnedMutexGuard<Slot<DB>>, sqlx::Error> {
        let mut known_uses = self.monitor.activity().uses;
        let mut last_used_at = Instant::now();

        loop {
            if let Ok(slot) = timeout(DEADLOCK_CHECK_INTERVAL, Arc::clone(&self.slot).lock_owned()).await {
                return Ok(slot);
            }

            let is_used_by_spawned_task = self.monitor.activity().stray_uses > 0;
            let uses = self.monitor.activity().uses;
            if uses != known_uses {
                // The holder of the guard is still working.
                known_uses = uses;
                last_used_at = Instant::now();
                continue;
            }

            if last_used_at.elapsed() >= IDLE_GUARD_TIMEOUT {
                break;
            }
            // The monitor can tell whether the handler waits only for this call, but it cannot see spawned tasks. If
            // one of those has used the transaction, it may hold the guard and still drop it.
            if !is_used_by_spawned_task && self.monitor.is_deadlocked().await {
                break;
            }
        }

        // One last try, because the handler may have dropped the guard during the check above.
        if let Ok(slot) = Arc::clone(&self.slot).try_lock_owned() {
            return Ok(slot);
        }

        self.monitor.set_failed(true);
        self.monitor.warnings().emit(&Event::TransactionHeld(&self.id));
        Err(sqlx::Error::InvalidArgument(TransactionMonitor::DEADLOCK_MESSAGE.to_owned()))
    }

    /// Begins the transaction in an empty slot.
    pub(super) async fn begin(&self, slot: &mut Slot<DB>) -> Result<(), sqlx::Error> {
        // If the call were cancelled halfway, its connection could return to the pool with an open transaction or with
        // changed settings. `finish_or_close` lets the work continue in the background instead.
        let begin = OpenTransaction::begin_counting(Arc::clone(&self.database), self.counts_writes);
        let begun = finish_or_close(self.database.server(), begin).await;
        self.monitor.set_failed(begun.is_err());

        let transaction = slot.insert(begun?);
        // This is the first guard, so undoing its writes means rolling the whole transaction back.
        transaction.uncommitted = Uncommitted::All;

        // `hold` tells the layer which of its own writes would conflict with this transaction. `roll_back` resets both
        // values.
        self.monitor.activity().hold = self.database.hold();
        self.monitor.activity().is_open = true;
        Ok(())
    }

    /// Marks the transaction as lost, and blocks further statements, if sqlx has ended it. sqlx does that when a nested
    /// `begin` fails or is dropped. The handler's next write would otherwise commit by itself.
    pub(super) fn detect_early_end(&self, connection: &mut DB::Connection) {
        if !connection.is_in_transaction() && !self.is_lost() {
            self.set_lost();
            self.database.refuse_statements(connection);
        }
    }

    /// Undoes the writes of the latest guard, unless it has committed them. If no earlier guard has committed either,
    /// this ends the transaction, and empties the slot.
    pub(super) async fn undo_uncommitted(self: &Arc<Self>, slot: &mut Slot<DB>) -> Result<(), sqlx::Error> {
        if let Some(transaction) = slot.take_if(|transaction| transaction.uncommitted == Uncommitted::All) {
            return self.roll_back(transaction).await;
        }

        let Some(transaction) = slot else { return Ok(()) };
        let undone = transaction.return_to_savepoint().await;
        // If the savepoint cannot be reached, its transaction is gone, and so are the writes of earlier guards.
        if undone.is_err() {
            self.set_lost();
        }
        undone
    }

    /// Rolls the whole transaction back. Fails if it had already ended, even if the handler has ignored that. If the
    /// future is dropped, the rollback continues in the background.
    pub(super) fn roll_back(
        self: &Arc<Self>,
        transaction: OpenTransaction<DB>,
    ) -> FinishOrClose<Result<(), sqlx::Error>> {
        let shared = Arc::clone(self);
        finish_or_close(self.database.server(), async move {
            shared.monitor.activity().hold = Hold::Nothing;
            shared.monitor.activity().is_open = false;

            let undone = transaction.undo().await;
            if undone.is_err() {
                shared.set_lost();
            }
            undone
        })
    }

    /// Empties the slot, and returns what it held. Fails if a guard is using the transaction.
    pub(super) fn try_take(&self) -> Result<Slot<DB>, TryLockError> {
        Ok(self.slot.try_lock()?.take())
    }

    pub(super) fn has_run_ended(&self) -> bool {
        self.has_run_ended.load(Ordering::SeqCst)
    }

    pub(super) fn set_run_ended(&self) {
        self.has_run_ended.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::SeqCst)
    }

    /// Records that the server or the driver has ended the transaction, and tells the layer.
    pub(super) fn set_lost(&self) {
        self.is_lost.store(true, Ordering::SeqCst);
        self.monitor.set_failed(true);
    }
}
