//! The statement that adds a receipt, and the default implementations of receipt methods.

use std::{fmt, time::Duration};

use super::{Claim, Claimed, Fenced, Lease, RecordId, Store, StoreError};

/// How many times a takeover is tried, if renewals with the old token keep restarting the lease before it.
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
    /// Set only by the built-in stores.
    pub(crate) settings: Option<SqlSettings>,
    /// On a database server, the quoted, schema-qualified name of the records table.
    pub(crate) table: Option<String>,
    /// The SQL text that a cheaper form can replace. On PostgreSQL, it is set only if the table has its function.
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
    /// The placeholder's position and the length of the SQL text, if the parameter may be inlined into the text.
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

    /// Returns a statement that every database rejects.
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
    StoreError::rejected("this store does not support receipts")
}

/// Implements [`Store::replace_token`] using only the trait's required methods.
pub(super) async fn take_over_own_record<S: Store + ?Sized>(
    store: &S,
    id: &RecordId,
    claim: &Claim,
) -> Result<Fenced, StoreError> {
    // The record must not expire between the two writes.
    let ended = Lease { term: Duration::ZERO, unsettled: claim.lease.life() };
    for _ in 0..MAX_TAKEOVERS {
        let is_ended = match claim.replaces {
            Some(old) => store.renew(id, old, ended, None).await? == Fenced::Applied,
            None => false,
        };
        if !is_ended {
            let is_repeated = store.lookup(id).await?.is_some_and(|record| record.token == claim.token);
            return Ok(if is_repeated { Fenced::Applied } else { Fenced::Lost });
        }
        let attempt = match store.claim(id, claim).await? {
            Claimed::Acquired { attempt } => attempt,
            Claimed::Existing(record) if record.token == claim.token => record.attempt,
            Claimed::Existing(record) if Some(record.token) == claim.replaces => continue,
            Claimed::Existing(_) => return Ok(Fenced::Lost),
        };
        if attempt > 1 {
            return Ok(Fenced::Applied);
        }
        // The record was removed between the two writes, so the claim has created a new one without steps and receipts.
        return store.release(id, claim.token).await.map(|_| Fenced::Lost);
    }
    Err(StoreError::unavailable("the fencing token could not be replaced, because its lease kept being renewed"))
}
