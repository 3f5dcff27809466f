//! Connects `MySqlStore` to the store traits, and routes each call to the module that has its SQL.
//!
//! ```text
//! caller -> Store or Inspect -> ServerStore         -> Records     -> claims, writes, lookups, changes, purge
//!           (from the macro)    (batches, retries)     (this file)    (the SQL)
//! ```
//!
//! The table has one row, a *record*, for each idempotency key. A *claim* makes a request the owner of a record, and
//! writes a random *token* there. Later writes name that token, and return [`Fenced::Lost`] if the record no longer has
//! it.

use std::{sync::Arc, time::Duration};

use super::{
    MySqlStore, changes,
    checked_release::release_unless_receipt,
    claims,
    dialect::{MySqlDialect, Table},
    lookups,
    primary_key::add_lock,
    protocol::Message,
    purge,
    session::Session,
    writes,
};
use crate::store::{
    Claim, Fenced, RecordId, StoreError, Token,
    batch::{Batcher, Call, Kind, SendMode, Write, WriteResult},
    error::Retry,
    sql::server::{Change, Lookup, Records, impl_store_traits},
};

/// Roughly how many bytes of SQL surround the values of one call.
const SQL_BYTES_PER_CALL: usize = 512;

// Implements `Store` and `Inspect` by forwarding each method to the `ServerStore` in `MySqlStore::inner`.
impl_store_traits!(MySqlStore);

impl Records for MySqlDialect {
    const PURGE_BATCH: usize = 500;

    fn bytes(call: &Call) -> usize {
        // Each byte is sent as two hexadecimal digits.
        2 * call.bytes() + SQL_BYTES_PER_CALL
    }

    async fn send_batch(
        table: &Table,
        session: &mut Session,
        calls: &[Call],
        mode: SendMode,
    ) -> Result<Vec<WriteResult>, StoreError> {
        // `Fallback` means that a batch has failed, and `calls` is one of the smaller groups in which it is resent. All
        // other calls wait in the meantime, and a write to a locked row would make them wait for another second. So the
        // group first tests its rows with statements that fail at once.
        if mode == SendMode::Fallback {
            table.transact(session, add_locks(table.message(session), calls)).await?;
        }

        // All calls of a batch have the same kind, so the first one decides.
        let are_claims = calls.first().is_some_and(|call| call.write.kind() == Kind::Claim);
        let results = if are_claims {
            claims::claim_batch(table, session, calls).await
        } else {
            writes::write_batch(table, session, calls).await
        };

        match results {
            // The rows were free a moment ago, so the write has probably met a lock on a gap between rows, which the
            // test cannot see. After `RowLocked`, ever smaller groups would each wait a second for that lock.
            // `SplitBatch` sends the calls one by one instead.
            Err(error) if mode == SendMode::Fallback && calls.len() > 1 && error.retry() == Retry::RowLocked => {
                Err(error.with_retry(Retry::SplitBatch))
            }
            results => results,
        }
    }

    /// Deletes an unfinished record, so that a retry starts afresh.
    ///
    /// The delete also removes the record's *receipts*, the rows of a second table that prove that the handler has
    /// committed a transaction. Without them, a retry would commit again, so callers look for receipts before they
    /// release. If the database user may not read that table, they see none. The release then takes a slower path that
    /// fails if a receipt exists.
    async fn release(
        table: &Arc<Table>,
        batcher: &Batcher<Table>,
        id: &RecordId,
        token: Token,
    ) -> Result<Fenced, StoreError> {
        if table.sees_receipts().await? {
            batcher.send_fenced(id, Write::Release(token)).await
        } else {
            release_unless_receipt(table, id, token).await
        }
    }

    async fn lookup(
        table: &Table,
        session: &mut Session,
        ids: &[&RecordId],
        max_bytes: i64,
    ) -> Result<Vec<Lookup>, StoreError> {
        lookups::look_up(table, session, ids, max_bytes).await
    }

    async fn purge(table: &Table, limit: usize) -> Result<Option<usize>, StoreError> {
        purge::purge_batch(table, limit).await.map(Some)
    }

    async fn replace_token(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        claim: &Claim,
    ) -> Result<Fenced, StoreError> {
        claims::replace_token(table, session, id, claim).await
    }

    async fn change_completed(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        token: Token,
        change: &Change,
    ) -> Result<Fenced, StoreError> {
        changes::change_completed(table, session, id, token, change).await
    }

    async fn keep_abandoned(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        token: Token,
        kept_for: Duration,
    ) -> Result<Fenced, StoreError> {
        changes::keep_abandoned(table, session, id, token, kept_for).await
    }
}

/// Adds a statement for each call that fails at once if the call's record is locked.
fn add_locks(mut message: Message, calls: &[Call]) -> Message {
    for call in calls {
        message = add_lock(message, &call.id);
    }
    message
}
