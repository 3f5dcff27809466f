//! Recognizes a write that has already succeeded, although its reply was lost.
//!
//! Say a request stores its response, the server commits, and the connection breaks before the reply arrives. The store
//! sends the write again, and this second try seems to fail. There are two such cases. Each request has a unique
//! *token*, which it writes into the *record*, the row of its idempotency key:
//!
//! | write | the second try finds | the first try has succeeded if |
//! | --- | --- | --- |
//! | a *claim*, which inserts the record | an existing record | the record has this request's token |
//! | a *completion*, which stores the response | nothing to update | it is completed, with this request's token |
//!
//! Seeing the first write is not enough to report success. If its session ended while it waited for a synchronous
//! standby, that write exists on the primary alone, and a failover would lose it. So [`confirm`] writes the row once
//! more, and waits for that commit. [`adapter`](super::adapter) runs it after each batch of writes, or *calls*.

use std::iter;

use sqlx::postgres::PgRow;

use super::{
    batches::{batch_settings, rows_by_call},
    dialect::Table,
    protocol::{Value, read_flag},
    session::{LOCK_TIMEOUT_MS, Session},
};
use crate::store::{
    Claimed, Fenced, StoreError,
    batch::{Call, Kind, WriteResult, Written},
};

/// Corrects the outcomes of the calls that an earlier try has applied, once their writes are as durable as any commit.
/// Sends nothing if no outcome points to an earlier try.
pub(super) async fn confirm(table: &Table, session: &mut Session, calls: &[Call], outcomes: &mut [WriteResult]) {
    let mut repeated_calls = Vec::new();
    let mut repeated_outcomes = Vec::new();
    for (call, outcome) in iter::zip(calls, outcomes) {
        if may_be_repeated(call, outcome) {
            repeated_calls.push(call);
            repeated_outcomes.push(outcome);
        }
    }
    if repeated_calls.is_empty() {
        return;
    }

    let rows = match rewrite_records(table, session, &repeated_calls).await {
        Ok(rows) => rows,
        Err(error) => {
            // Without the confirmation, a failover could still lose what the earlier try wrote.
            for outcome in repeated_outcomes {
                *outcome = Err(error.clone());
            }
            return;
        }
    };

    for (outcome, row) in iter::zip(repeated_outcomes, rows) {
        // `Written::Fenced` is the outcome of a completion, whose "lost" is corrected here. Without a row, the record
        // is gone or has another token, so it really is lost. The outcome of a claim stays as it is, because the caller
        // recognizes its own token in the record.
        let is_completion = matches!(outcome, Ok(Written::Fenced(_)));
        if is_completion && let Some(row) = row {
            *outcome = read_flag(&row, IS_COMPLETED_COLUMN).map(Written::fenced);
        }
    }
}

/// Returns whether an earlier try may have applied a call: a claim that finds its own record, which counts as acquired,
/// or a completion that finds no record in flight.
fn may_be_repeated(call: &Call, outcome: &WriteResult) -> bool {
    match outcome {
        Ok(Written::Claimed(Claimed::Existing(record))) => record.token == call.write.token(),
        Ok(Written::Fenced(Fenced::Lost)) => call.write.kind() == Kind::Complete,
        _ => false,
    }
}

/// Rewrites each record of a [batch](super::batches) that has its call's token, without changing it. The commit waits
/// until the standby has this write, and so also the earlier write of the same record.
///
/// [`statements`](super::statements) explains the placeholders in braces.
pub(super) const CONFIRM: &str = r"
update {table} t set updated_at = t.updated_at
from (
    select m.* from {settings ($4::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[]) with ordinality as m(scope, key, token, ord)
    where m.ord + 0 = m.ord
    limit ($4::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and (t.token = m.token) is true and {by_index}
returning m.ord, (t.status = 'COMPLETED' and t.expires_at > clock_timestamp())::int4";

/// The column of [`CONFIRM`] that says whether the record is completed.
const IS_COMPLETED_COLUMN: usize = 1;

/// Sends [`CONFIRM`], and returns the row of each call. A call whose token is not in its record gets `None`.
async fn rewrite_records(
    table: &Table,
    session: &mut Session,
    calls: &[&Call],
) -> Result<Vec<Option<PgRow>>, StoreError> {
    let values = [
        Value::scopes(calls.iter().map(|call| &call.id)),           // $1
        Value::keys(calls.iter().map(|call| &call.id)),             // $2
        Value::tokens(calls.iter().map(|call| call.write.token())), // $3
        batch_settings(LOCK_TIMEOUT_MS),                            // $4
    ];
    let rows = table.fetch(session, &table.statements().confirm, &values).await?;
    rows_by_call(rows, calls.len())
}
