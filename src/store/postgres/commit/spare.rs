//! The *spare level*: an extra nested transaction that keeps sqlx from committing too early.
//!
//! `Attempt::commit` runs the application's closure in a transaction. The closure's writes may commit only together
//! with a *receipt*, the row that tells a retry that they are done. But after a nested `begin` has failed or was
//! cancelled, sqlx counts one open level too few, and may send `COMMIT` when the closure only commits an inner level.
//!
//! So the store opens one more level around the closure, and removes that level's savepoint on the server:
//!
//! | level | what sqlx sends to commit it | effect |
//! | --- | --- | --- |
//! | the closure's own nested levels | `release savepoint` | as usual |
//! | the spare level | `release savepoint` | an error, because the savepoint is gone |
//! | the real transaction | `COMMIT` | a rollback, if that error has aborted the transaction |
//!
//! When sqlx miscounts, it reaches the spare level first, and so the closure's writes are rolled back.
//!
//! The store itself ends the real transaction with its own SQL, of which sqlx knows nothing. When the two levels are
//! dropped afterwards, sqlx still rolls back to the spare level's savepoint. So each way of ending leaves an empty
//! transaction open, and creates that savepoint in it with [`RESTORE_SPARE_SAVEPOINT`].

use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use futures_util::FutureExt;
use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Postgres, Row, Transaction, raw_sql};

use super::{
    CommitTransaction,
    guards::{
        REFUSE_COMMIT, REMOVE_SPARE_SAVEPOINT, RESTORE_SPARE_SAVEPOINT, SELECT_IF_UNCOMMITTED, SELECT_START_TIME,
        SET_COMMITTED_OFF, SET_COMMITTED_ON, SHOW_LEVEL,
    },
    keeps_snapshot,
};
use crate::store::{
    ReceiptStatement,
    postgres::app_session::{self, MARK_RUN},
    sql::{commit::Spare, transaction::ended_early},
};

#[async_trait]
impl Spare<Postgres> for CommitTransaction {
    /// Opens the spare level, in two round trips.
    ///
    /// The second one commits the transaction so far, which has written nothing, and starts a new one with the same
    /// isolation level (`commit and chain`). So the closure gets a transaction that has not taken its snapshot yet.
    async fn enter<'a>(&self, connection: &'a mut PgConnection) -> Result<Transaction<'a, Postgres>, Error> {
        let mut spare = connection.begin().await?;

        // If no pooler shares the session, it is also made read-only for the time after this transaction. That SQL ends
        // with `commit and chain` too.
        let chain = self.pool_state.kind().refuse_later_writes().unwrap_or("commit and chain");

        // The message does this, in order:
        //
        // 1. It removes the savepoint that sqlx has just created.
        // 2. It selects the time at which the closure's transaction will start (the first row).
        // 3. It sets the session's flag "committed" to off.
        // 4. It commits that flag, and starts the closure's transaction.
        // 5. It marks that transaction, so that the store can recognize it before the commit.
        // 6. It sets the flag to on. A rollback undoes this, so the flag stays on only after a commit.
        // 7. It shows the isolation level (the second row).
        //
        // The pattern below relies on steps 2 and 7 returning the last two rows.
        let statements = AssertSqlSafe(format!(
            "{REMOVE_SPARE_SAVEPOINT}; {SELECT_START_TIME}; {SET_COMMITTED_OFF}; {chain}; \
             {MARK_RUN}; {SET_COMMITTED_ON}; {SHOW_LEVEL}"
        ));
        let rows = raw_sql(statements).fetch_all(&mut *spare).await?;
        let [.., start_time_row, level_row] = rows.as_slice() else {
            return Err(Error::RowNotFound);
        };
        let begun_at = start_time_row.try_get(0)?;
        self.begun_at.get_or_init(|| begun_at);

        // The store chose the spare level because it expected repeatable read or above, where the cursor of
        // `REFUSE_COMMIT` would take the snapshot too early. At a lower level the cursor is harmless. It is added then,
        // because it also stops a `commit` in the closure's own SQL.
        let level = level_row.try_get(0)?;
        if !keeps_snapshot(level) {
            // At read committed, the pool's next transaction can begin with the cursor alone. Read uncommitted does not
            // count, because that way of beginning checks for exactly read committed, and would fail each time.
            self.pool_state.defaults_to_other_level.store(level != "read committed", Relaxed);
            raw_sql(REFUSE_COMMIT).execute(&mut *spare).await?;
            self.has_cursor.store(true, Relaxed);
        }
        Ok(spare)
    }

    /// Inserts the receipt and commits. Rolls back instead if there is no receipt, or if that has failed.
    async fn end(&self, connection: &mut PgConnection, receipt: Option<ReceiptStatement>) -> Result<(), Error> {
        let Some(receipt) = &receipt else {
            return self.undo_within_spare(connection).await;
        };
        if !connection.is_in_transaction() {
            // sqlx has miscounted down to zero. The session still has to be restored, and the call then fails.
            return self.undo_within_spare(connection).await;
        }

        let Err(error) = self.insert_receipt_and_commit(connection, receipt).await else {
            return Ok(());
        };
        let _ = self.undo_within_spare(connection).await;
        Err(self.learn_from_commit_error(error))
    }

    /// Rolls back when the future of `Attempt::commit` is dropped before `end` has finished.
    fn abandon(&self, connection: &mut PgConnection) {
        if !connection.is_in_transaction() {
            return;
        }

        // A drop cannot await. But sqlx sends the statements on the first poll, unless it still waits for an earlier
        // reply. If they are not sent, sqlx rolls back to the missing savepoint, which only adds an error to the
        // server's log.
        let statements = AssertSqlSafe(format!("rollback and chain; {RESTORE_SPARE_SAVEPOINT}"));
        drop(raw_sql(statements).execute(connection).now_or_never());
    }
}

impl CommitTransaction {
    /// Rolls back within the spare level, and lets sqlx leave that level. Fails if the transaction had already ended.
    async fn undo_within_spare(&self, connection: &mut PgConnection) -> Result<(), Error> {
        if let Err(error) = app_session::undo(connection, self.pool_state.kind(), &self.pool_state.switchover).await {
            if connection.is_in_transaction() {
                // sqlx will still roll back to its savepoint. If this fails, the connection is broken, and the pool
                // closes it.
                let restore_spare = AssertSqlSafe(format!("start transaction; {RESTORE_SPARE_SAVEPOINT}"));
                let _ = raw_sql(restore_spare).execute(connection).await;
            }
            return Err(error);
        }

        // The closure may have sent `commit; begin` itself. The rollback above has then missed its first writes, and
        // must not be reported as a success. The flag that `enter` has set shows whether that happened.
        let statements = AssertSqlSafe(format!("{SELECT_IF_UNCOMMITTED}; {RESTORE_SPARE_SAVEPOINT}"));
        let has_committed = raw_sql(statements).fetch_all(connection).await?.is_empty();
        if has_committed {
            return Err(ended_early());
        }
        Ok(())
    }
}
