//! The trait with which PostgreSQL and MySQL each supply the SQL for their table.
//!
//! The table has one row, a *record*, for each idempotency key. A request *claims* the record, and then owns it for a
//! limited time, its *lease*. If the lease ends without a response, as after a crash, the record is *abandoned*, and a
//! retry may take it over. Each owner writes a unique *fencing token* into the record. A write with any other token
//! changes nothing and returns [`Fenced::Lost`], so a former owner cannot overwrite the new one.
//!
//! The methods here only send statements. `ServerStore` decides which writes, or *calls*, share a statement as a
//! *batch*, and when a call is retried. It usually acquires the connection too.

use std::{sync::Arc, time::Duration};

use super::{Dialect, Lookup, Table};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Fenced, RecordId, StoreError, Token,
        batch::{Batcher, Call, SendMode, Write, WriteResult},
        sql::connections::Session,
    },
};

/// The statements with which a dialect reads and writes records.
///
/// The methods `replace_token`, `change_completed` and `keep_abandoned` do not wait for a locked record. They fail with
/// `Retry::RowLocked` instead, and their caller [tries again](super::when_unlocked).
pub(crate) trait Records: Dialect {
    /// The maximum number of expired records that one transaction removes.
    const PURGE_BATCH: usize;

    /// Returns roughly how many bytes a call adds to a batch.
    fn bytes(call: &Call) -> usize;

    /// Sends a batch of calls that are all of one kind, and returns a result for each, in the same order.
    /// [`Backend::send`](crate::store::batch::Backend::send) has the full contract.
    fn send_batch(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        calls: &[Call],
        mode: SendMode,
    ) -> impl Future<Output = Result<Vec<WriteResult>, StoreError>> + Send;

    /// Deletes a record that has no response, so that a retry runs as a new request. By default, this joins the next
    /// batch of releases.
    fn release(
        _table: &Arc<Table<Self>>,
        batcher: &Batcher<Table<Self>>,
        id: &RecordId,
        token: Token,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + Send {
        batcher.send_fenced(id, Write::Release(token))
    }

    /// Reads records in one statement, and returns a result for each ID. Omits each response above `max_bytes`.
    fn lookup(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        ids: &[&RecordId],
        max_bytes: i64,
    ) -> impl Future<Output = Result<Vec<Lookup>, StoreError>> + Send;

    /// Removes up to `limit` expired records in one transaction, and returns their number.
    ///
    /// Returns `None` if the transaction has timed out, in which case nothing was removed.
    fn purge(table: &Table<Self>, limit: usize) -> impl Future<Output = Result<Option<usize>, StoreError>> + Send;

    /// Gives a record the claim's fencing token, if it has the token that the claim replaces.
    fn replace_token(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        id: &RecordId,
        claim: &Claim,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + Send;

    /// Changes a completed record, if it has this fencing token.
    fn change_completed(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        id: &RecordId,
        token: Token,
        change: &Change,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + Send;

    /// Keeps an abandoned record for `keep_for` after the end of its lease, if it has this fencing token.
    fn keep_abandoned(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        id: &RecordId,
        token: Token,
        keep_for: Duration,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + Send;
}

/// A change to a completed record. Each variant is named after its method of `Store`.
#[derive(Clone)]
pub(crate) enum Change {
    /// Replaces the response with this one, and removes the record's receipts, which hold the results of the request's
    /// own transactions. The key stays used.
    Erase(StoredResponse),
    /// Removes the record, so that the key counts as new.
    Forget,
    /// Gives the record a new fencing token and a new response, which is kept for `retention` from now.
    Amend { token: Token, response: StoredResponse, retention: Duration },
}
