//! The statement that adds a receipt.

use std::fmt;

use super::StoreError;

/// The statement that adds a [receipt](crate::Attempt::commit_once). Execute it in your transaction, just before the
/// commit. If it fails, roll back.
#[must_use = "execute it in your transaction"]
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReceiptStatement {
    /// SQL with one placeholder. It contains no data of a request, so a driver prepares it once.
    pub sql: String,
    /// The value for the placeholder. Bind it as text, and do not log it, because it contains the key and the result.
    pub parameter: String,
}

impl ReceiptStatement {
    /// Creates a statement, for [`Store::receipt_statement`](super::Store::receipt_statement).
    pub fn new(sql: String, parameter: String) -> Self {
        Self { sql, parameter }
    }

    /// Returns a statement that every database refuses.
    pub(crate) fn refused() -> Self {
        Self::new("tower_idempotency_has_refused_this_receipt".to_owned(), String::new())
    }
}

/// Omits the parameter.
impl fmt::Debug for ReceiptStatement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiptStatement").field("sql", &self.sql).finish_non_exhaustive()
    }
}

pub(super) fn unsupported() -> StoreError {
    StoreError::rejected("this store keeps no receipts")
}
