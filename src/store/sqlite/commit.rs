//! Begins and ends the transactions of `Attempt::commit`.

use async_trait::async_trait;
use sqlx::{AssertSqlSafe, Error, Sqlite, SqlitePool, Transaction, query, raw_sql};

use super::{
    file::BEGIN,
    statements::RELEASE_SAVEPOINT,
    transaction::{guard, is_savepoint_missing, undo},
};
use crate::store::{
    ReceiptStatement, SqlSettings,
    sql::{
        commit::{self, Commit, Supported, WithReceipt},
        transaction::{Sessions, ended_early},
    },
};

struct OfPool(SqlitePool);

impl Supported for Sqlite {
    fn transaction(pool: &SqlitePool, _: SqlSettings) -> Box<dyn Commit<Self>> {
        commit::transaction(OfPool(pool.clone()))
    }
}

#[async_trait]
impl Sessions<Sqlite> for OfPool {
    async fn begin(&self) -> Result<Transaction<'static, Sqlite>, Error> {
        guard(self.0.begin_with(BEGIN).await?).await
    }

    async fn undo(&self, transaction: Transaction<'static, Sqlite>) -> Result<(), Error> {
        undo(transaction).await
    }
}

#[async_trait]
impl WithReceipt<Sqlite> for OfPool {
    async fn commit(&self, mut open: Transaction<'static, Sqlite>, receipt: ReceiptStatement) -> Result<(), Error> {
        let added = async {
            let released = raw_sql(RELEASE_SAVEPOINT).execute(&mut *open).await;
            released.map_err(|error| if is_savepoint_missing(&error) { ended_early() } else { error })?;
            query(AssertSqlSafe(receipt.sql)).bind(receipt.parameter).execute(&mut *open).await
        };
        if let Err(error) = added.await {
            let _ = undo(open).await;
            return Err(error);
        }
        open.lock_handle().await?.remove_commit_hook();
        open.commit().await
    }
}
