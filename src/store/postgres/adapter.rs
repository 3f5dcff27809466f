//! Routes each operation of `PostgresStore` to the module that has its SQL.
//!
//! ```text
//! Store, Inspect -> ServerStore -> Records for PgDialect -> claims, fenced_writes, lookups, changes, purge
//! (the macro below) (shared with   (this file)              (the SQL)
//!                    MySQL)
//! ```
//!
//! `ServerStore` acquires connections and retries failures. It also collects the concurrent writes of one kind, the
//! *calls*, into a *batch* that shares one statement. Each call is about one *record*, the row of an idempotency key. A
//! request *claims* its record, *renews* the claim while its handler runs, and then either *completes* the record with
//! a response or *releases* (deletes) it.

use std::time::Duration;

use super::{
    PostgresStore, changes, claims,
    dialect::{PgDialect, Table},
    fenced_writes::{self, complete_one_parameters, complete_parameters, release_parameters, renew_parameters},
    lookups, purge, repeated_writes,
    session::{LOCK_TIMEOUT_MS, SHORT_LOCK_TIMEOUT_MS, Session},
};
use crate::store::{
    Claim, Fenced, RecordId, StoreError, Token,
    batch::{Call, SendMode, Write, WriteResult},
    sql::server::{Change, Lookup, Records, impl_store_traits},
};

impl_store_traits!(
    PostgresStore,
    purge_doc = "Removes records in batches, none of which takes longer than the purge time."
);

impl Records for PgDialect {
    /// There is no limit on the expired rows that one statement deletes. A timeout limits that statement instead.
    const PURGE_BATCH: usize = usize::MAX;

    fn bytes(call: &Call) -> usize {
        call.bytes()
    }

    /// Sends one statement for all calls. If some calls need further statements, they share those too.
    async fn send_batch(
        table: &Table,
        session: &mut Session,
        calls: &[Call],
        mode: SendMode,
    ) -> Result<Vec<WriteResult>, StoreError> {
        // `Fallback` means that a batch has failed, and is being resent in parts to find the call that caused it. All
        // other calls wait meanwhile, so a locked row has to fail quickly.
        let lock_timeout_ms = match mode {
            SendMode::Batch => LOCK_TIMEOUT_MS,
            SendMode::Fallback => SHORT_LOCK_TIMEOUT_MS,
        };
        let mut outcomes = send_writes(table, session, calls, lock_timeout_ms).await?;
        repeated_writes::confirm(table, session, calls, &mut outcomes).await;
        Ok(outcomes)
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
        purge::remove_expired(table, limit).await
    }

    async fn replace_token(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        claim: &Claim,
    ) -> Result<Fenced, StoreError> {
        changes::replace_token(table, session, id, claim).await
    }

    async fn keep_abandoned(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        token: Token,
        keep_for: Duration,
    ) -> Result<Fenced, StoreError> {
        changes::keep_abandoned(table, session, id, token, keep_for).await
    }

    async fn change_completed(
        table: &Table,
        session: &mut Session,
        id: &RecordId,
        token: Token,
        change: &Change,
    ) -> Result<Fenced, StoreError> {
        match change {
            Change::Erase(replacement) => changes::erase(table, session, id, token, replacement).await,
            Change::Forget => changes::forget(table, session, id, token).await,
            Change::Amend { token: new_token, response, retention } => {
                changes::amend(table, session, id, token, *new_token, response, *retention).await
            }
        }
    }
}

/// Sends calls that are all of the same kind, and returns their outcomes in the same order.
///
/// The outcomes are not final. A call that was resent after a broken connection may have found its own earlier write,
/// which [`repeated_writes::confirm`] sorts out.
async fn send_writes(
    table: &Table,
    session: &mut Session,
    calls: &[Call],
    lock_timeout_ms: i64,
) -> Result<Vec<WriteResult>, StoreError> {
    let statements = table.statements();
    let Some(first) = calls.first() else {
        return Ok(Vec::new());
    };

    // A single claim or completion has a statement without arrays, which takes the server a third less time.
    let is_single = calls.len() == 1;
    let (statement, values) = match &first.write {
        Write::Claim(claim) if is_single => {
            let outcome = claims::claim_one(table, session, &first.id, claim, lock_timeout_ms).await;
            return Ok(vec![outcome]);
        }
        Write::Claim(_) => return claims::claim_batch(table, session, calls, lock_timeout_ms).await,
        Write::Renew { .. } => (&statements.renew, renew_parameters(calls, lock_timeout_ms)),
        Write::Complete { token, response, retention } if is_single => {
            let values = complete_one_parameters(&first.id, *token, response, *retention, lock_timeout_ms);
            (&statements.complete_one, values)
        }
        Write::Complete { .. } => (&statements.complete, complete_parameters(calls, lock_timeout_ms)),
        Write::Release(_) => (&statements.release, release_parameters(calls, lock_timeout_ms)),
    };

    let rows = table.fetch(session, statement, &values).await?;
    fenced_writes::read_outcomes(rows, calls.len())
}
