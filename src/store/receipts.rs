//! Receipts, which prove that a transaction of the application has committed.
//!
//! Suppose that a handler books an order in its own transaction, and the process dies right after the commit. The retry
//! must not book again. So the handler's transaction also inserts a *receipt*, a row that the retry can find. The store
//! cannot insert that row itself, because it has to commit together with the booking. [`Store::receipt_statement`]
//! therefore returns a [`ReceiptStatement`] for the application to execute.
//!
//! That statement fails unless the request still owns the record of its idempotency key, which it proves with a unique
//! *fencing token*. This matters if the reply to a commit is lost. A missing receipt then proves nothing, because the
//! commit may still be on its way. So `run/record/receipts.rs` replaces the request's token, which stops any late
//! commit, and reads the receipts again. [`take_over_own_record`] is the default way to replace the token.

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
    /// A copy of the SQL text as the store has created it.
    ///
    /// A built-in store may execute a cheaper equivalent instead of `sql`. But `sql` is public, and a user's wrapper
    /// around the store may have edited it, so the store does that only while the two are equal. On PostgreSQL, the
    /// equivalent is a database function, and this field is set only if that function exists.
    pub(crate) replaceable: Option<String>,
    /// On PostgreSQL, whether the database has the functions that switch the session's role around the insert. The
    /// application's transaction may have set a role of its own.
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
/// A request owns its record for a limited time, its *lease*. Once that has ended, a claim with a new token may take
/// the record over, as a retry does after a crash. This function imitates that in two writes: it renews the old token's
/// lease with a length of zero, and then sends `claim`, whose `replaces` is the old token.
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
        // A takeover increases the attempt number, whereas a new record starts at 1.
        if attempt > 1 {
            return Ok(Fenced::Applied);
        }

        // The record was removed between the two writes, so the claim has created a new one. That one lacks the
        // request's saved progress and receipts, so it is deleted again, and the request has lost its record.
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
