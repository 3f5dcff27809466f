//! The transaction of `Attempt::commit`: that of transactional mode, on any pool, with a receipt in place of the completion.
//!
//! On PostgreSQL and MySQL, only these transactions make a stray commit fail. Transactional mode has no such guard,
//! because existing handlers may choose their isolation level after `begin`, or send statements that an XA transaction
//! rejects.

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
    /// Returns a transaction on this pool, which has not begun yet.
    // Each database creates the trait object itself, so the code behind it is compiled in this crate and not the user's.
    fn transaction(pool: &Pool<Self>, settings: SqlSettings) -> Box<dyn Commit<Self>>;
}

/// One transaction. If it is dropped while it is open, it is rolled back in the background.
#[async_trait]
pub(crate) trait Commit<DB: Database>: Send {
    /// Begins, and returns the level on which the closure runs.
    async fn begin<'a>(&'a mut self) -> Result<Level<'a, DB>, Error>;

    /// Does what [`Level::end`] has left to do. After an error, the transaction may have committed all the same. A rollback
    /// fails if the transaction had ended before.
    async fn finish(self: Box<Self>, ending: Ending) -> Result<(), Error>;
}

/// What each database implements for a transaction with a receipt. Its `begin` also keeps sqlx from committing.
#[async_trait]
pub(crate) trait WithReceipt<DB: Database>: Sessions<DB> {
    /// Adds the receipt if this is still the transaction that was begun, and commits, or else rolls back. Restores the
    /// session in either case.
    async fn commit(&self, transaction: Transaction<'static, DB>, receipt: ReceiptStatement) -> Result<(), Error>;

    /// Returns the spare level, if the transaction that was begun needs one. It then takes the place of `commit`.
    fn spare(self: Arc<Self>) -> Option<Arc<dyn Spare<DB>>> {
        None
    }
}

/// A nested transaction of sqlx between the transaction and its closure, which keeps sqlx from committing.
///
/// The stable API of sqlx has no other way to change its count of levels than to hold a nested transaction. That borrows
/// the outer one, so these calls cannot move to the background. If one is dropped, the outer transaction is undone.
#[async_trait]
pub(crate) trait Spare<DB: Database>: Send + Sync {
    async fn enter<'a>(&self, open: &'a mut DB::Connection) -> Result<Transaction<'a, DB>, Error>;

    /// Commits with the receipt, or rolls back without one, and restores the session. Both levels are dropped next.
    async fn end(&self, open: &mut DB::Connection, receipt: Option<ReceiptStatement>) -> Result<(), Error>;

    /// Prepares for the drop of a level that has not ended.
    fn abandon(&self, open: &mut DB::Connection);
}

/// Returns the transaction that these sessions begin and end.
pub(crate) fn transaction<DB: Database>(sessions: impl WithReceipt<DB>) -> Box<dyn Commit<DB>> {
    Box::new(Guarded { sessions: Arc::new(sessions), open: None })
}

struct Guarded<DB: Database> {
    sessions: Arc<dyn WithReceipt<DB>>,
    open: Option<Open<DB, dyn WithReceipt<DB>>>,
}

#[async_trait]
impl<DB: Database> Commit<DB> for Guarded<DB> {
    async fn begin<'a>(&'a mut self) -> Result<Level<'a, DB>, Error> {
        // Otherwise a connection could return to its pool with an open transaction, or with the settings for one.
        let open = to_end(Open::begin(Arc::clone(&self.sessions))).await?;
        let connection = self.open.insert(open).connection_mut();
        Ok(match Arc::clone(&self.sessions).spare() {
            Some(spare) => Level::Spare { nested: spare.enter(connection).await?, spare, has_ended: false },
            None => Level::Outer(connection),
        })
    }

    async fn finish(self: Box<Self>, ending: Ending) -> Result<(), Error> {
        let open = self.open.expect("an ending comes from the level that `begin` has returned");
        let is_intact = open.connection().is_in_transaction();
        let ended = match ending {
            Ending::Commit(receipt) if is_intact => {
                let (sessions, transaction) = open.into_parts();
                return to_end(async move { sessions.commit(transaction, receipt).await }).await;
            }
            Ending::Commit(_) => return to_end(open.undo()).await.and(Err(ended_early())),
            Ending::RollBack => return to_end(open.undo()).await,
            Ending::Ended(ended) => ended,
        };
        drop(open.into_parts());
        // If sqlx has lost count, leaving the spare level has taken its last one.
        if is_intact { ended } else { Err(ended_early()) }
    }
}

/// The innermost transaction that sqlx knows of when the closure begins.
pub(crate) enum Level<'a, DB: Database> {
    Outer(&'a mut DB::Connection),
    Spare { nested: Transaction<'a, DB>, spare: Arc<dyn Spare<DB>>, has_ended: bool },
}

/// What is left to do for [`Commit::finish`].
#[must_use]
pub(crate) enum Ending {
    Commit(ReceiptStatement),
    RollBack,
    Ended(Result<(), Error>),
}

impl<DB: Database> Level<'_, DB> {
    pub(crate) fn connection(&mut self) -> &mut DB::Connection {
        match self {
            Self::Outer(open) => open,
            Self::Spare { nested, .. } => nested,
        }
    }

    /// Commits with this receipt, or rolls back without one, as far as that has to happen within the level.
    pub(crate) async fn end(mut self, receipt: Option<ReceiptStatement>) -> Ending {
        let Self::Spare { nested, spare, has_ended } = &mut self else {
            return receipt.map_or(Ending::RollBack, Ending::Commit);
        };
        let ended = spare.end(nested, receipt).await;
        *has_ended = true;
        Ending::Ended(ended)
    }
}

impl<DB: Database> Drop for Level<'_, DB> {
    fn drop(&mut self) {
        if let Self::Spare { nested, spare, has_ended: false } = self {
            spare.abandon(nested);
        }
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
