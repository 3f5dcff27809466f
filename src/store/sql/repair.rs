//! Names what a store's tables can lose when an operator copies, swaps or restores them.
//!
//! A copy such as `create table … as select` has all the rows, but no unique key. The store needs that key to let only
//! one of two requests with the same idempotency key run. So each store's `repair.rs` looks for such a [`Flaw`]. The
//! store's `check` reports it, and its migration repairs it if it can, while the service keeps running.
//!
//! A store has up to two tables. The *records table* has a row for each idempotency key. The optional *receipts table*
//! has a row for each transaction that `Attempt::commit` has committed, so that a retry does not repeat it.
//!
//! A migration decides what to change by inspecting the tables. So it takes no locks if nothing is missing, and it can
//! continue an interrupted migration. It never deletes a row, not even a receipt without a record, because that record
//! may be restored later.

#[cfg(any(feature = "mysql", feature = "postgres"))]
use crate::store::{StoreError, diagnosed};

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod pauses;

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
    /// The receipts table accepts nulls, or ignores a conflict. If a retry has taken a key over from a slow handler,
    /// that handler's receipt has nulls. Its insert has to fail, or the handler's transaction would still commit.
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
