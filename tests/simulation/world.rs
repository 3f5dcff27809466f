//! What a generated handler needs from the place where it runs: the simulated network, or a real database.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use tower_idempotency::{Attempt, Receipt, store::TransactionalStore};

use super::{ledger::Ledger, program::Line};

#[async_trait]
pub(crate) trait World: Send + Sync + 'static {
    fn ledger(&self) -> &Ledger;

    fn store(&self) -> Arc<dyn TransactionalStore>;

    /// Returns the lease, and the time limit of a store call.
    fn limits(&self) -> (Duration, Duration);

    /// A moment at which the process may crash.
    async fn hazard(&self);

    /// Takes as long as a call of another service does.
    async fn work(&self);

    /// Writes in the transaction of a run, and goes on after a failure. Returns which lines were written, and tells the
    /// ledger what has become of the transaction.
    async fn write(&self, run: usize, attempt: &Attempt, lines: &[Line]) -> Vec<bool>;

    /// Waits for the commits that are on their way, and tells the ledger which rows there are.
    async fn read_rows(&self) {}

    /// Writes a row and its receipt in a transaction of the application. Returns whether the driver reports a commit.
    async fn commit(&self, run: usize, row: &str, receipt: &Receipt<()>) -> bool;
}

/// What a transaction can meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trouble {
    FailingStatement,
    DeferredConstraint,
    Deadlock,
    SerializationFailure,
    LostConnection,
    /// A statement with SQLite's `or rollback` fails.
    OrRollback,
    /// The commit succeeds, and its reply is lost.
    LostReply,
    /// The driver reports an error while the commit is still on its way.
    LateCommit,
    /// The handler forgets to commit.
    NoCommit,
}

impl Trouble {
    pub(crate) fn in_run(self) -> String {
        format!("{self:?} in the transaction of a run")
    }

    pub(crate) fn in_receipt(self) -> String {
        format!("{self:?} in a transaction with a receipt")
    }
}
