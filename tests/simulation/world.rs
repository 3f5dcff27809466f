//! The environment that a generated handler runs in: the simulated network, or a real database.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use tower_idempotency::{
    Attempt, StepError,
    store::{ReceiptStatement, TransactionalStore},
};

use super::{handler::Failure, ledger::Ledger, program::Line};

pub(crate) const LARGE_RESULT: &str = "a large result of a commit is replayed";
pub(crate) const LARGE_RESPONSE: &str = "a large response is replayed";
pub(crate) const LARGE_TRANSACTION: &str = "a large response has committed with its writes";

#[async_trait]
pub(crate) trait World: Send + Sync + 'static {
    fn ledger(&self) -> &Ledger;

    fn store(&self) -> Arc<dyn TransactionalStore>;

    /// Returns the lease, and the time limit of a store call.
    fn limits(&self) -> (Duration, Duration);

    /// Returns whether a seed has to repeat its history, which the random pauses of the purge would prevent.
    fn is_repeatable(&self) -> bool {
        false
    }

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
    async fn commit(&self, run: usize, row: &str, receipt: Statement<'_>) -> bool;

    /// Books a row in a transaction that refuses if the show is sold out.
    async fn book(&self, run: usize, attempt: &Attempt, row: &str, is_sold_out: &(dyn Fn() -> bool + Sync)) -> Booked {
        book_with_receipt(self, run, attempt, row, is_sold_out).await
    }
}

/// Creates the statement of a receipt.
pub(crate) type Statement<'a> = &'a (dyn Fn() -> ReceiptStatement + Sync);

pub(crate) type Booked = Result<Result<String, SoldOut>, StepError<Failure>>;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct SoldOut;

pub(crate) async fn book_with_receipt(
    world: &(impl World + ?Sized),
    run: usize,
    attempt: &Attempt,
    row: &str,
    is_sold_out: &(dyn Fn() -> bool + Sync),
) -> Booked {
    let book = attempt.commit_once("book", |receipt| async move {
        world.work().await;
        if is_sold_out() {
            return Ok(Err(SoldOut));
        }
        let result = Ok(world.ledger().payload());
        // The error looks like a final refusal.
        world.commit(run, row, &|| receipt.statement(&result)).await.then_some(result).ok_or(Failure::Declined)
    });
    book.await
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
