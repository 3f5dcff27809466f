//! Adds missing indexes and constraints to the store's tables, while the application keeps writing.
//!
//! A table can lose them when it is copied, swapped or restored. Without its unique index, for example, the server
//! rejects the `on conflict` insert with which each request begins. So each migration ends with `Table::repair`, which
//! works in a loop:
//!
//! 1. Ask [`inspection`] for the most urgent [`Change`].
//! 2. Make that change. If a lock is in the way, pause instead of making other writes queue up.
//! 3. Ask again, until nothing is missing.
//!
//! No progress is saved, so an interrupted migration simply continues next time. A change is required if it has a
//! `flaw`, and otherwise only improves performance. The optional *receipts* table, which records the application's
//! committed transactions, is created by the same loop.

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

        // This selects a row only if it gets the lock, and no index is being built on either table. `#` is XOR, which
        // gives each table its own lock. The transaction stays open and idle for the whole repair, so its idle timeout
        // is off.
        let try_lock = format!(
            "begin isolation level read committed; set local idle_in_transaction_session_timeout = 0; \
             select from (select to_regclass({records})::oid) t (id) \
             where pg_try_advisory_xact_lock({MIGRATION_LOCK} # coalesce(id::int8, 1)) and not exists ( \
                 select from pg_stat_progress_create_index p join pg_locks l using (pid) \
                 where p.datname = current_database() and l.relation in (id, to_regclass({receipts})))"
        );

        // Waiting for the lock on the server could deadlock: the holder's `create index concurrently` would wait for
        // the blocked statement. So the lock is polled.
        loop {
            let mut session = self.acquire().await?;
            let result = self.fetch_raw(&mut session, &try_lock).await;
            // Even after an error, the transaction may be open, so the connection must not return to its pool.
            session.keep_open();

            let has_lock = !result?.is_empty();
            if has_lock {
                // This connection now holds the lock, so the changes need a second one. The inspection runs only to
                // test whether the store can get one.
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
        // When the current change was first tried, which limits how long it is retried.
        let mut first_try_at = Instant::now();

        while let Some(change) = self.next_change(missing_receipts).await? {
            let last_try_at = Instant::now();
            let result = if changes_made < MAX_CHANGES {
                self.make_change(&change).await
            } else {
                Err(StoreError::unavailable("the change has no effect"))
            };
            let Err(error) = result else {
                changes_made += 1;
                first_try_at = Instant::now();
                continue;
            };

            let is_blocked = matches!(error.retry(), Retry::RowLocked | Retry::Conflict);
            let is_required = change.flaw.is_some();
            let is_worth_waiting = is_required || first_try_at.elapsed() < OPTIONAL_TIMEOUT;
            if is_blocked && is_worth_waiting {
                pause(&name, first_try_at, last_try_at).await?;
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
        // While the change waits for its lock, all writes queue behind it, so it may wait for only 50 ms. That is too
        // short for a running autovacuum to yield. So a weaker lock comes first, which blocks no writes and can wait
        // longer. The statements are sent together, so they form one transaction.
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
