//! The transaction of `Attempt::commit`: that of transactional mode, on any pool, with a receipt in place of the completion.

use std::sync::Arc;

use async_trait::async_trait;
use sqlx::{Connection, Database, Error, Pool, Transaction};

use super::transaction::{Open, Sessions, ended_early};
use crate::{
    store::{ReceiptStatement, SqlSettings},
    task::sync::to_end,
};

/// A database that has a store.
#[diagnostic::on_unimplemented(
    message = "`commit` has no support for a pool of `{Self}`",
    note = "turn on the feature `postgres`, `mysql` or `sqlite` of tower-idempotency",
    note = "for another driver or another version of sqlx, use `commit_once`"
)]
pub(crate) trait Supported: Database {
    /// Returns what begins and ends one transaction on this pool.
    fn sessions(pool: &Pool<Self>, settings: SqlSettings) -> Arc<dyn WithReceipt<Self>>;
}

/// What each database implements for a transaction with a receipt. Its `begin` also keeps sqlx from committing.
#[async_trait]
pub(crate) trait WithReceipt<DB: Database>: Sessions<DB> {
    /// Adds the receipt if this is still the transaction that was begun, and commits, or else rolls back. Restores the
    /// session in either case.
    async fn commit(&self, transaction: Transaction<'static, DB>, receipt: ReceiptStatement) -> Result<(), Error>;
}

/// An open transaction. If it is dropped, it is rolled back in the background.
pub(crate) struct Commit<DB: Database>(Open<DB, dyn WithReceipt<DB>>);

impl<DB: Supported> Commit<DB> {
    pub(crate) async fn begin(pool: &Pool<DB>, settings: SqlSettings) -> Result<Self, Error> {
        // Otherwise a connection could return to its pool with an open transaction, or with the settings for one.
        to_end(Open::begin(DB::sessions(pool, settings))).await.map(Self)
    }

    pub(crate) fn connection(&mut self) -> &mut DB::Connection {
        self.0.connection_mut()
    }

    /// After an error, the transaction may have committed all the same.
    pub(crate) async fn commit(self, receipt: ReceiptStatement) -> Result<(), Error> {
        if !self.0.connection().is_in_transaction() {
            return self.roll_back().await.and(Err(ended_early()));
        }
        let (sessions, transaction) = self.0.into_parts();
        to_end(async move { sessions.commit(transaction, receipt).await }).await
    }

    /// Fails if the transaction had ended before.
    pub(crate) async fn roll_back(self) -> Result<(), Error> {
        to_end(self.0.undo()).await
    }
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
impl ReceiptStatement {
    /// A longer parameter is bound, because parsing it as text costs more than a round trip.
    const MAX_TEXT_BYTES: usize = 8 << 10;

    /// Returns the SQL before and after its placeholder of this length, if the parameter can be sent between them.
    pub(crate) fn around_parameter(&self, length: usize) -> Option<(&str, &str)> {
        // A wrapper of the store may have changed the SQL.
        let (at, _) = self.settings?.placeholder.filter(|(_, whole)| *whole == self.sql.len())?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"[]\",-".contains(&byte);
        let is_text = self.parameter.len() <= Self::MAX_TEXT_BYTES && self.parameter.bytes().all(is_plain);
        (is_text && super::logging::can_mute()).then(|| self.sql.get(..at).zip(self.sql.get(at + length..)))?
    }
}
