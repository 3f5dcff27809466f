//! Begins and ends the transactions of `Attempt::commit` on SQLite.
//!
//! `Attempt::commit` runs a closure with the application's writes in a transaction on the application's pool. The same
//! transaction inserts a *receipt*, a row from which a retry learns that the writes have already happened. If the
//! writes committed without the receipt, the retry would repeat them.
//!
//! So [`protect`] adds two things to the transaction. A commit hook turns every commit into a rollback, until the
//! receipt is in place. A savepoint disappears if the transaction ends early, so releasing it proves that the closure's
//! writes are still there.
//!
//! `sql::commit` decides when to call the traits that are implemented here.

use async_trait::async_trait;
use sqlx::{AssertSqlSafe, Error, Sqlite, SqliteConnection, SqlitePool, Transaction};

use super::{
    connections::BEGIN,
    errors::is_savepoint_missing,
    transaction::{RELEASE_SAVEPOINT, protect, roll_back_protected},
};
use crate::store::{
    ReceiptStatement, SqlSettings,
    sql::{
        commit::{self, Commit, Supported, WithReceipt},
        transaction::{Sessions, ended_early},
    },
};

/// The pool that the application has passed to `Attempt::commit`.
struct ApplicationPool(SqlitePool);

impl Supported for Sqlite {
    fn transaction(pool: &SqlitePool, _: SqlSettings) -> Box<dyn Commit<Self>> {
        commit::transaction(ApplicationPool(pool.clone()))
    }
}

#[async_trait]
impl Sessions<Sqlite> for ApplicationPool {
    async fn begin(&self) -> Result<Transaction<'static, Sqlite>, Error> {
        let transaction = self.0.begin_with(BEGIN).await?;
        protect(transaction).await
    }

    async fn undo(&self, transaction: Transaction<'static, Sqlite>) -> Result<(), Error> {
        roll_back_protected(transaction).await
    }
}

#[async_trait]
impl WithReceipt<Sqlite> for ApplicationPool {
    async fn commit(
        &self,
        mut transaction: Transaction<'static, Sqlite>,
        receipt: ReceiptStatement,
    ) -> Result<(), Error> {
        if let Err(error) = insert_receipt(&mut transaction, receipt).await {
            // The first error is the one that explains the failure.
            let _ = roll_back_protected(transaction).await;
            return Err(error);
        }

        // The receipt is in place, so this commit may pass.
        transaction.lock_handle().await?.remove_commit_hook();
        transaction.commit().await
    }
}

/// Inserts the receipt, if the transaction in which the closure began is still open.
async fn insert_receipt(connection: &mut SqliteConnection, receipt: ReceiptStatement) -> Result<(), Error> {
    if let Err(error) = sqlx::raw_sql(RELEASE_SAVEPOINT).execute(&mut *connection).await {
        return Err(if is_savepoint_missing(&error) { ended_early() } else { error });
    }

    sqlx::query(AssertSqlSafe(receipt.sql)).bind(receipt.parameter).execute(connection).await?;
    Ok(())
}
