//! The statement that adds a receipt, and the default implementations of the store's receipt methods.
//!
//! A [receipt](../../ARCHITECTURE.md#glossary) has to commit together with the application's writes, so a store cannot
//! insert it itself. [`Store::receipt_statement`] returns a [`ReceiptStatement`] instead, which is executed in the
//! application's transaction. The built-in SQL stores attach what `Attempt::commit` needs to know about their database.

use std::{fmt, time::Duration};

use super::{Claim, Claimed, Fenced, Lease, RecordId, Store, StoreError};

/// How many times [`take_over_own_record`] tries, if renewals with the old token keep restarting the lease.
const MAX_TAKEOVERS: usize = 3;

/// The SQL statement that adds a [receipt](crate::Attempt::commit_once) to a record.
///
/// Execute it in your transaction, just before the commit. If it fails, roll the transaction back.
#[must_use = "execute it in your transaction"]
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReceiptStatement {
    /// The SQL text, with one placeholder. It contains no request data, so a driver needs to prepare it only once.
    pub sql: String,
    /// The value for the placeholder. Bind it as text, and do not log it, because it contains the key and the result.
    pub parameter: String,
    /// The settings of the store that has created the statement. Only the built-in stores set them.
    pub(crate) settings: Option<SqlSettings>,
    /// On a database server, the quoted, schema-qualified name of the records table.
    pub(crate) table: Option<String>,
    /// A copy of the SQL text as the store has created it. While `sql` still equals it, no wrapper has changed the
    /// statement, so a cheaper form may replace it. On PostgreSQL, this is set only if that form's function exists.
    pub(crate) replaceable: Option<String>,
    /// On PostgreSQL, whether the table has the functions that switch roles around a receipt.
    pub(crate) has_role_functions: bool,
    /// On MariaDB, whether the server has snapshot isolation, which the statement has to turn off.
    pub(crate) has_snapshot_isolation: bool,
}

/// What a transaction with a receipt has to know about the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SqlSettings {
    /// sqlx's name for the database.
    pub(crate) database: Option<&'static str>,
    /// The SQL name of the isolation level, unless that is left to the session.
    pub(crate) isolation: Option<&'static str>,
    /// The placeholder's position and the length of the SQL text, if the parameter may be inlined into the text. A
    /// different length shows that a wrapper has changed the text, so the position is no longer valid.
    pub(crate) placeholder: Option<(usize, usize)>,
}

impl ReceiptStatement {
    /// Creates a statement. Call this in your implementation of
    /// [`Store::receipt_statement`](super::Store::receipt_statement).
    pub fn new(sql: String, parameter: String) -> Self {
        Self {
            sql,
            parameter,
            settings: None,
            table: None,
            replaceable: None,
            has_role_functions: false,
            has_snapshot_isolation: false,
        }
    }

    /// Returns a statement that every database rejects, so that a transaction without a valid receipt fails.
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

/// Returns the error of the receipt methods that a store has not implemented.
pub(super) fn unsupported() -> StoreError {
    StoreError::rejected("this store does not support receipts")
}

/// Implements [`Store::replace_token`] using only the trait's required methods.
///
/// It takes two writes: a renewal ends the lease of the old token, and `claim` then takes the abandoned record over.
pub(super) async fn take_over_own_record<S: Store + ?Sized>(
    store: &S,
    id: &RecordId,
    claim: &Claim,
) -> Result<Fenced, StoreError> {
    let Some(old_token) = claim.replaces else {
        return check_already_replaced(store, id, claim).await;
    };
    // The record must not expire between the two writes.
    let ended_lease = Lease { term: Duration::ZERO, unsettled: claim.lease.total_lifetime() };

    for _ in 0..MAX_TAKEOVERS {
        if store.renew(id, old_token, ended_lease, None).await? == Fenced::Lost {
            return check_already_replaced(store, id, claim).await;
        }

        let attempt = match store.claim(id, claim).await? {
            Claimed::Acquired { attempt } => attempt,
            // The store has resent the claim after its reply was lost.
            Claimed::Existing(record) if record.token == claim.token => record.attempt,
            // A renewal with the old token has restarted the lease between the two writes.
            Claimed::Existing(record) if record.token == old_token => continue,
            Claimed::Existing(_) => return Ok(Fenced::Lost),
        };
        if attempt > 1 {
            return Ok(Fenced::Applied);
        }

        // The record was removed between the two writes, so the claim has created a new one without steps and receipts.
        let _ = store.release(id, claim.token).await?;
        return Ok(Fenced::Lost);
    }
    Err(StoreError::unavailable("the fencing token could not be replaced, because its lease kept being renewed"))
}

/// Returns [`Fenced::Applied`] if the record already has the claim's token, because the caller is repeating its call.
async fn check_already_replaced<S: Store + ?Sized>(
    store: &S,
    id: &RecordId,
    claim: &Claim,
) -> Result<Fenced, StoreError> {
    match store.lookup(id).await? {
        Some(record) if record.token == claim.token => Ok(Fenced::Applied),
        Some(_) | None => Ok(Fenced::Lost),
    }
}
