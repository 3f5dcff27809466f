//! Adds missing indexes and constraints to the tables, without blocking writes.
//!
//! A table can lose them when it is copied, swapped or restored. Each migration ends with `Table::repair`, which asks
//! [`inspection`] for the most urgent change, makes that change, and asks again. So it takes no lock if nothing is
//! missing, and it resumes an interrupted migration. The receipts table is created in the same way.

use std::time::Duration;

use sqlx::Row;
use tokio::time::{Instant, sleep, timeout};

use super::{dialect::Table, pooler::IS_DIRECT, schema::MIGRATION_LOCK, session::Session, statements::quoted};
use crate::store::{
    StoreError,
    error::Retry,
    sql::repair::pauses::{OPTIONAL_TIMEOUT, pause, warn_skipped},
};

mod inspection;

use inspection::{Change, Locking};

/// More changes than a migration ever needs. The limit prevents an ineffective change from being repeated forever.
const MAX_CHANGES: u32 = 16;

/// How long a migration sleeps before it tries again to get the lock that another migration holds.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a migration that holds the lock on one connection waits to inspect the tables on another.
const SECOND_CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes the session's timeouts, and returns the SQL that restores them.
const LIFT_TIMEOUTS: &str = "select format('set statement_timeout = %L; set lock_timeout = %L', \
    current_setting('statement_timeout'), current_setting('lock_timeout')); \
    set statement_timeout = 0; set lock_timeout = 0";

/// What a repair does if the receipts table does not exist. An existing receipts table is always repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingReceipts {
    Create,
    Ignore,
}

impl Table {
    /// Makes all changes that the tables need, one instance at a time.
    pub(super) async fn repair(&self, missing_receipts: MissingReceipts) -> Result<(), StoreError> {
        if self.next_change(missing_receipts).await?.is_none() {
            return Ok(());
        }

        let lock_holder = self.lock_for_repair().await?;
        let result = self.make_changes(missing_receipts).await;
        if let Some(mut session) = lock_holder {
            // The rollback releases the lock.
            let _ = self.fetch_raw(&mut session, "rollback").await;
        }
        result
    }

    /// Waits until no other instance is changing the table, and the server is not building an index for an interrupted
    /// migration.
    ///
    /// Returns the session that holds the lock. The lock belongs to an idle transaction, so it also works behind a
    /// pooler. A store that has only one connection gets `None`, and proceeds without the lock.
    async fn lock_for_repair(&self) -> Result<Option<Session>, StoreError> {
        let records = quoted(&self.name());
        let receipts = quoted(&self.receipts_name());
        let try_lock = format!(
            "begin isolation level read committed; set local idle_in_transaction_session_timeout = 0; \
             select from (select to_regclass({records})::oid) t (id) \
             where pg_try_advisory_xact_lock({MIGRATION_LOCK} # coalesce(id::int8, 1)) and not exists ( \
                 select from pg_stat_progress_create_index p join pg_locks l using (pid) \
                 where p.datname = current_database() and l.relation in (id, to_regclass({receipts})))"
        );

        // The lock is polled, because a concurrent index build would wait for any statement that is blocked on it.
        loop {
            let mut session = self.acquire().await?;
            let result = self.fetch_raw(&mut session, &try_lock).await;
            // Even after an error, the transaction may be open, so the connection must not return to its pool.
            session.keep_open();

            let has_lock = !result?.is_empty();
            if has_lock {
                // An inspection shows whether the store has a second connection for the changes.
                let inspected = timeout(SECOND_CONNECTION_TIMEOUT, self.next_change(MissingReceipts::Ignore)).await;
                if matches!(inspected, Ok(Ok(_))) {
                    return Ok(Some(session));
                }
            }

            self.fetch_raw(&mut session, "rollback").await?;
            drop(session);
            if has_lock {
                // The changes need the connection that would have held the lock.
                return Ok(None);
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }
    }

    /// Makes one change after the other until none is left, and retries a change that a lock has blocked.
    async fn make_changes(&self, missing_receipts: MissingReceipts) -> Result<(), StoreError> {
        let name = self.name();
        let mut changes_made = 0;
        let mut first_try = Instant::now();

        while let Some(change) = self.next_change(missing_receipts).await? {
            let last_try = Instant::now();
            let result = if changes_made < MAX_CHANGES {
                self.make_change(&change).await
            } else {
                Err(StoreError::unavailable("the change has no effect"))
            };
            let Err(error) = result else {
                changes_made += 1;
                first_try = Instant::now();
                continue;
            };

            let is_blocked = matches!(error.retry(), Retry::RowLocked | Retry::Conflict);
            let is_required = change.flaw.is_some();
            let is_worth_waiting = is_required || first_try.elapsed() < OPTIONAL_TIMEOUT;
            if is_blocked && is_worth_waiting {
                pause(&name, first_try, last_try).await?;
                continue;
            }

            if let Some(flaw) = change.flaw {
                return Err(flaw.unrepaired(&name, error));
            }
            // The index on `purge_at` is the only optional change, and it comes last.
            warn_skipped(&name, "add the index on purge_at to");
            break;
        }
        Ok(())
    }

    async fn make_change(&self, change: &Change) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        match change.locking {
            Locking::Brief => self.change_under_lock(&mut session, &change.sql).await,
            Locking::Concurrent => self.change_concurrently(&mut session, &change.sql).await,
        }
    }

    /// Makes a change that blocks writes for a moment. Fails if its lock is not free almost at once.
    async fn change_under_lock(&self, session: &mut Session, sql: &str) -> Result<(), StoreError> {
        // One message is one transaction. The first lock blocks no writes, and autovacuum yields to it. Writes queue
        // behind the request for the change's own lock, so that request must time out quickly.
        let name = self.name();
        let message = format!(
            "set local lock_timeout = '2s'; lock table {name} in share update exclusive mode; \
             set local lock_timeout = '50ms'; {sql}"
        );
        self.fetch_raw(session, &message).await?;
        Ok(())
    }

    /// Builds or drops an index concurrently, which blocks no writes but may take long.
    async fn change_concurrently(&self, session: &mut Session, sql: &str) -> Result<(), StoreError> {
        // The application's timeouts are not meant for an index build. But behind a pooler, the session must stay
        // unchanged.
        let is_direct = !self.fetch_raw(session, IS_DIRECT).await?.is_empty();
        let mut restore_timeouts: Option<String> = None;
        if is_direct {
            let rows = self.fetch_raw(session, LIFT_TIMEOUTS).await?;
            restore_timeouts = rows.first().and_then(|row| row.try_get(0).ok());
        }

        let result = self.fetch_raw(session, sql).await;
        if let Some(restore_timeouts) = restore_timeouts {
            let _ = self.fetch_raw(session, &restore_timeouts).await;
        }
        result?;
        Ok(())
    }
}
