//! Implements the store traits for `MySqlStore`, and routes each call to the module with its statements.
//!
//! `Store` and `Inspect` forward to the `ServerStore` that this store shares with PostgreSQL. That store batches and
//! retries the calls, and comes back to MySQL through the trait [`Records`].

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
        // A failed batch is resent in groups, and all other calls wait in the meantime. So each group first tests
        // whether its rows are locked. That test fails at once, whereas the write would wait a second for the lock.
        if mode == SendMode::Fallback {
            table.transact(session, add_locks(table.message(session), calls)).await?;
        }

        let are_claims = calls.first().is_some_and(|call| call.write.kind() == Kind::Claim);
        let results = if are_claims {
            claims::claim_batch(table, session, calls).await
        } else {
            writes::write_batch(table, session, calls).await
        };

        match results {
            // The rows were free a moment ago, so the lock is probably on a gap. Each smaller group would wait a second
            // for that lock too, so the calls are sent one by one.
            Err(error) if mode == SendMode::Fallback && calls.len() > 1 && error.retry() == Retry::RowLocked => {
                Err(error.with_retry(Retry::SplitBatch))
            }
            results => results,
        }
    }

    /// Batches the release, unless the store lacks the privilege to read receipts.
    ///
    /// Without that privilege, the caller cannot know whether the record has a receipt that the release would delete.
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
        unsettled: Duration,
    ) -> Result<Fenced, StoreError> {
        changes::keep_abandoned(table, session, id, token, unsettled).await
    }
}

/// Adds a statement for each call that fails at once if the call's record is locked.
fn add_locks(mut message: Message, calls: &[Call]) -> Message {
    for call in calls {
        message = add_lock(message, &call.id);
    }
    message
}
