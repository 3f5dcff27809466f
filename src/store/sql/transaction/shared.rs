//! The state of a run's transaction, which the handler and the layer share.
//!
//! The open transaction lies in a slot behind an async mutex. The handler's `TransactionGuard` holds that mutex while
//! it exists, and the layer (`run.rs`) takes the transaction out of the slot when the run ends. Both sides report to
//! the [`TransactionMonitor`], from which the engine learns how the transaction was used.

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
    /// The [fencing token](../../../../ARCHITECTURE.md#glossary) that the run had when the transaction was prepared.
    pub(super) token: Token,
    /// Set before the layer ends the transaction. A transaction that begins or is handed back later is rolled back.
    has_run_ended: AtomicBool,
    /// Set if the server or the driver has ended the transaction. The run then cannot begin another, and commits
    /// nothing.
    is_lost: AtomicBool,
    /// Whether the engine may ask if the transaction has written.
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

    /// Locks the slot. If a guard exists, this waits until it is dropped, and fails if it is idle or deadlocked.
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
            // If the run's work waits only for this call, it will never drop the guard. A spawned task still could.
            if !is_used_by_spawned_task && self.monitor.is_deadlocked().await {
                break;
            }
        }

        // The guard may have been dropped in the very poll that found nothing else to wait for.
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
        // changed settings.
        let begin = OpenTransaction::begin_counting(Arc::clone(&self.database), self.counts_writes);
        let begun = finish_or_close(self.database.server(), begin).await;
        self.monitor.set_failed(begun.is_err());

        let transaction = slot.insert(begun?);
        transaction.uncommitted = Uncommitted::All;

        self.monitor.activity().hold = self.database.hold();
        self.monitor.activity().is_open = true;
        Ok(())
    }

    /// Marks the transaction as lost if the driver has ended it, as sqlx does when a nested `begin` fails or is
    /// dropped. The handler's next write would otherwise commit by itself.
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
        // The savepoint ends only with its transaction, so the writes of earlier guards are gone too.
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

    /// Records that the server or the driver has ended the transaction, and tells the engine.
    pub(super) fn set_lost(&self) {
        self.is_lost.store(true, Ordering::SeqCst);
        self.monitor.set_failed(true);
    }
}
