//! What the migrations and checks of all SQL stores share when they meet a swapped or restored table.
//!
//! Each store's `repair.rs` looks for a [`Flaw`]. Its `check` reports that flaw, and its migration repairs it without
//! downtime.
//!
//! A migration inspects the tables, makes one change, and inspects them again. It therefore takes no locks if nothing
//! is missing, and it resumes an interrupted migration. It never deletes a row, not even a receipt without a record,
//! because that record may be restored later.

#[cfg(any(feature = "mysql", feature = "postgres"))]
use crate::store::{StoreError, diagnosed};

/// Something that the store needs, but that a table has lost when it was copied or restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// The records table has no unique key on its scope and idempotency key.
    NoKey,
    /// The records table has no default for `created_at` or `updated_at`.
    #[cfg(feature = "postgres")]
    NoDefaults,
    /// The receipts table has no unique key, so a commit could take effect twice.
    ReceiptsWithoutKey,
    /// The foreign key or trigger that deletes a record's receipts is missing, or stayed with a table that was renamed.
    ReceiptsUnlinked,
    /// The receipts table accepts nulls, or ignores a conflict, so a superseded run could still commit.
    #[cfg(feature = "sqlite")]
    Unfenced,
}

impl Flaw {
    /// Says what is wrong. `table` is the name of the records table, also for a flaw of the receipts table.
    pub(crate) fn describe(self, table: &str) -> String {
        match self {
            Self::NoKey => format!("the table {table} has no unique key on scope and idempotency_key"),
            #[cfg(feature = "postgres")]
            Self::NoDefaults => format!("the table {table} has no default for created_at or updated_at"),
            Self::ReceiptsWithoutKey => format!("the receipts table of {table} has no unique key"),
            Self::ReceiptsUnlinked => {
                format!("no working foreign key or trigger links the receipts of {table} to its records")
            }
            #[cfg(feature = "sqlite")]
            Self::Unfenced => {
                format!("the receipts table of {table} has no constraint that rejects a late or duplicate receipt")
            }
        }
    }

    /// Says what is wrong, and that a migration repairs it.
    pub(crate) fn advice(self, table: &str) -> String {
        format!("{}, which can happen after a restore; run `migrate` as the table's owner", self.describe(table))
    }

    /// Returns the error with which a store's `check` reports this flaw.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn error(self, table: &str) -> StoreError {
        StoreError::unavailable(diagnosed(self.advice(table)))
    }

    /// Returns the error of a migration that could not fix this flaw. The text omits the cause, which may quote a key.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn unrepaired(self, table: &str, source: StoreError) -> StoreError {
        let advice = format!("{}, and the migration could not fix that", self.describe(table));
        let source = sqlx::Error::Configuration(source.into());
        StoreError::unavailable(super::Explained { advice, source: Some(source) })
    }
}

/// The backoff of a migration on a database server.
///
/// A migration waits only briefly for each lock and then pauses, because writes queue behind its lock request.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod pauses {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use crate::store::{StoreError, sql::server::MAINTENANCE_TIMEOUT};

    /// How long a migration retries an optional change.
    pub(crate) const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(10);

    /// How many times longer a pause is than the try before it, within the following bounds.
    const PAUSE_FACTOR: u32 = 3;
    const MIN_PAUSE: Duration = Duration::from_millis(100);
    const MAX_PAUSE: Duration = Duration::from_secs(3);

    /// Sleeps before the next try of a change, or fails if the migration has waited too long. `first_try` and
    /// `last_try` are the times at which those tries began.
    pub(crate) async fn pause(table: &str, first_try: Instant, last_try: Instant) -> Result<(), StoreError> {
        if first_try.elapsed() > MAINTENANCE_TIMEOUT {
            return Err(StoreError::unavailable(format!(
                "a long transaction or a lock on the table {table} is blocking the migration; migrate again later"
            )));
        }

        sleep((PAUSE_FACTOR * last_try.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        Ok(())
    }

    /// Warns that a migration has given up an optional change. `change` completes the words "could not".
    pub(crate) fn warn_skipped(table: &str, change: &str) {
        tracing::warn!(
            target: "tower_idempotency",
            event = crate::observe::code::STORE_CONFIGURATION,
            "the migration could not {change} {table}; run it again as the table's owner"
        );
    }
}
