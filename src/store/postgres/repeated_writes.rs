//! Recognizes and confirms the writes that an earlier try of the same call has already applied.
//!
//! A call is resent if its connection breaks, although the server may have committed the first try. A claim then finds
//! its own [fencing token](../../../ARCHITECTURE.md#glossary) in the record, and a completion finds the record
//! completed. Both count as a success, but only once the first write is durable. If its session ended while it waited
//! for a synchronous standby, that write is visible on the primary alone, and a failover would lose it.
//!
//! [`adapter`](super::adapter) calls [`confirm`] after each batch.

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
        // The outcome of a claim stays as it is, because it already has the record. A completion without a row has
        // really lost its record.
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

/// Rewrites each record of a batch that has its call's token, without changing it. The commit waits until the standby
/// has this write, and so also the earlier write of the same record.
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
