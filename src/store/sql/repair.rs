//! Shared code for migrations that repair swapped or restored tables without downtime.
//!
//! A migration inspects the tables, makes one change, and inspects them again. It therefore takes no locks if nothing
//! is missing, and it resumes an interrupted migration. It never deletes a row, not even a receipt without a record,
//! because that record may be restored later.

#[cfg(any(feature = "mysql", feature = "postgres"))]
use crate::store::{StoreError, diagnosed};

/// Something that the store needs, but that a table has lost when it was copied or restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    NoKey,
    #[cfg(feature = "postgres")]
    NoDefaults,
    ReceiptsWithoutKey,
    /// The foreign key or trigger is missing, or stayed with a table that was renamed.
    Untied,
    /// The receipts table accepts nulls, or ignores a conflict.
    #[cfg(feature = "sqlite")]
    Unfenced,
}

impl Flaw {
    pub(crate) fn describe(self, table: &str) -> String {
        match self {
            Self::NoKey => format!("the table {table} has no unique key on scope and idempotency_key"),
            #[cfg(feature = "postgres")]
            Self::NoDefaults => format!("the table {table} has no default for created_at or updated_at"),
            Self::ReceiptsWithoutKey => format!("the receipts table of {table} has no unique key"),
            Self::Untied => format!("no working foreign key or trigger links the receipts of {table} to its records"),
            #[cfg(feature = "sqlite")]
            Self::Unfenced => {
                format!("the receipts table of {table} has no constraint that rejects a late or duplicate receipt")
            }
        }
    }

    pub(crate) fn advice(self, table: &str) -> String {
        format!("{}, which can happen after a restore; run `migrate` as the table's owner", self.describe(table))
    }

    /// Returns the error of `check`.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn error(self, table: &str) -> StoreError {
        StoreError::unavailable(diagnosed(self.advice(table)))
    }

    /// Returns the error of a migration that could not fix this flaw. The text omits the cause, which may quote a key.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn unrepaired(self, table: &str, source: StoreError) -> StoreError {
        let advice = format!("{}, and the migration could not fix that", self.describe(table));
        StoreError::unavailable(super::Explained { advice, source: Some(sqlx::Error::Configuration(source.into())) })
    }
}

/// The backoff of a migration. It waits only briefly for each lock, because writes queue behind its lock request.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod pauses {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use crate::store::{StoreError, sql::server::MAINTENANCE_TIMEOUT};

    /// How long a migration retries an optional change.
    pub(crate) const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(10);

    /// Sleeps for three times as long as the last try took. Fails once the migration has waited too long.
    pub(crate) async fn pause(table: &str, first_try: Instant, last_try: Instant) -> Result<(), StoreError> {
        if first_try.elapsed() > MAINTENANCE_TIMEOUT {
            return Err(StoreError::unavailable(format!(
                "a long transaction or a lock on the table {table} is blocking the migration; migrate again later"
            )));
        }
        sleep((3 * last_try.elapsed()).clamp(Duration::from_millis(100), Duration::from_secs(3))).await;
        Ok(())
    }

    pub(crate) fn skipped(table: &str, change: &str) {
        tracing::warn!(
            target: "tower_idempotency",
            event = crate::observe::code::STORE_CONFIGURATION,
            "the migration could not {change} {table}; run it again as the table's owner"
        );
    }
}
