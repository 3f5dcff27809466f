//! The trait through which `ServerStore` reads and writes [records](../../../../ARCHITECTURE.md#glossary).
//!
//! PostgreSQL and MySQL each implement [`Records`] with their own SQL. `ServerStore` decides which calls share a
//! statement and when a call is retried, and usually acquires the connection.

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
    /// The maximum number of records that one transaction of a purge removes.
    const PURGE_BATCH: usize;

    /// Returns roughly how many bytes a call adds to a batch.
    fn bytes(call: &Call) -> usize;

    /// Sends a batch of calls of one kind, as [`Backend::send`](crate::store::batch::Backend::send) describes.
    fn send_batch(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        calls: &[Call],
        mode: SendMode,
    ) -> impl Future<Output = Result<Vec<WriteResult>, StoreError>> + Send;

    /// Releases a record. By default, the release joins the next batch of releases.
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

    /// Keeps an abandoned record for `unsettled` after the end of its lease, if it has this fencing token.
    fn keep_abandoned(
        table: &Table<Self>,
        session: &mut Session<Self::Database>,
        id: &RecordId,
        token: Token,
        unsettled: Duration,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + Send;
}

/// A change to a completed record. Each variant is named after its method of `Store`.
#[derive(Clone)]
pub(crate) enum Change {
    /// Replaces the response with this one, and removes the record's receipts.
    Erase(StoredResponse),
    /// Removes the record.
    Forget,
    /// Gives the record a new fencing token, response and retention.
    Amend { token: Token, response: StoredResponse, retention: Duration },
}
