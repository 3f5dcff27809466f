//! Sends the writes with which a running request updates its *record*, the row of its idempotency key.
//!
//! * A *renewal* extends the *lease*, the time for which the request owns the record. It can also save the *step list*,
//!   the progress of the handler so far, which uses `response_body` until there is a response.
//! * A *completion* stores the response, which is then kept for its *retention*.
//! * A *release* deletes the record, so that a retry starts afresh.
//!
//! Suppose that a process pauses beyond its lease, and a retry takes the record over. The first process must not
//! overwrite the retry's work. So each owner has a random *token*, and each statement matches only a row with that
//! token. A write that changes no row is `Lost`, unless [`recheck_lost_completions`] finds the record completed
//! with its token.
//!
//! `adapter` passes batches to [`write_batch`], and `transaction` uses [`add_write`] within a handler's transaction.
//!
//! In the SQL, each `?` and `{at}` takes the next value from the function below it. `{at}` means now plus that value.
//! `purge_at` is the indexed time from which the purge considers a row. It must not be later than `expires_at`, but may
//! be earlier, so the statements avoid changing it and its index.

use std::{collections::HashSet, iter, sync::LazyLock, time::Duration};

use super::{
    dialect::Table,
    lookups::{self, column},
    primary_key::PrimaryKey,
    protocol::{Message, Reply, TokenCase, Value},
    session::Session,
};
use crate::{
    response::{StoredResponse, version},
    store::{
        Fenced, Lease, RecordId, StoreError, Token,
        batch::{Call, Kind, Write, WriteResult, Written},
        lifetime::purge_after,
        sql::rows::{is_completed_by, is_late},
    },
};

/// The minimum retention for completions that share a statement.
///
/// Their records must not expire before [`recheck_lost_completions`] has read them, or they would count as lost.
const MIN_SHARED_RETENTION: Duration = Duration::from_secs(600);

/// Sends a batch of renewals, completions or releases in one transaction, and returns the result of each call.
pub(super) async fn write_batch(
    table: &Table,
    session: &mut Session,
    calls: &[Call],
) -> Result<Vec<WriteResult>, StoreError> {
    let message = add_writes(table.message(session), calls);
    let shares_statement = message.is_one_statement() && calls.len() > 1;
    let replies = table.transact(session, message).await?;

    let mut results =
        if shares_statement { shared_results(calls, &replies) } else { separate_results(calls, &replies) };
    recheck_lost_completions(table, session, calls, &mut results).await;
    Ok(results)
}

/// Returns the results of calls that each had their own statement. The replies are in the order of the calls.
fn separate_results(calls: &[Call], replies: &[Reply]) -> Vec<WriteResult> {
    let mut results = Vec::with_capacity(calls.len());
    for index in 0..calls.len() {
        let is_applied = replies.get(index).is_some_and(|reply| reply.affected > 0);
        results.push(Ok(Written::fenced(is_applied)));
    }
    results
}

/// Returns the results of completions that have shared one statement.
///
/// If too few rows have changed, the count does not say which calls have failed. All of them then count as lost, until
/// [`recheck_lost_completions`] has read their records.
fn shared_results(calls: &[Call], replies: &[Reply]) -> Vec<WriteResult> {
    let are_all_applied = replies.first().is_some_and(|reply| reply.affected == calls.len() as u64);
    calls.iter().map(|_| Ok(Written::fenced(are_all_applied))).collect()
}

/// Reads the records of the completions that count as lost, and corrects their results.
///
/// Such a completion has succeeded if its record is completed and has its token. That happens if another call of a
/// shared statement was the one that failed, or if the call was resent after the reply to its first try was lost.
async fn recheck_lost_completions(table: &Table, session: &mut Session, calls: &[Call], results: &mut [WriteResult]) {
    let mut lost_calls = Vec::new();
    let mut lost_results = Vec::new();
    for (call, result) in iter::zip(calls, results) {
        let is_lost = matches!(result, Ok(Written::Fenced(Fenced::Lost)));
        if is_lost && call.write.kind() == Kind::Complete {
            lost_calls.push(call);
            lost_results.push(result);
        }
    }
    if lost_calls.is_empty() {
        return;
    }

    let ids: Vec<_> = lost_calls.iter().map(|call| &call.id).collect();
    // The responses are not needed, and another run may have stored a large one.
    let max_bytes = 0;
    let rows = match lookups::read_up_to(table, session, &ids, max_bytes).await {
        Ok(rows) => rows,
        Err(error) => {
            for result in lost_results {
                *result = Err(error.clone());
            }
            return;
        }
    };

    for (call, result) in iter::zip(lost_calls, lost_results) {
        if let Some(row) = rows.get(&call.id) {
            *result = is_completed_by(call.write.token(), row, column::RECORD).map(Written::fenced);
        }
    }
}

/// Adds one statement for all calls if they can share it, and otherwise one for each call.
fn add_writes(mut message: Message, calls: &[Call]) -> Message {
    if let Some(shared) = SharedCompletion::of(calls) {
        return shared.add_to(message);
    }
    for call in calls {
        message = add_write(message, call);
    }
    message
}

/// Adds the statement for one renewal, completion or release.
///
/// The text of a completion ends with its `where` clause, because `transaction` appends a further condition.
pub(super) fn add_write(message: Message, call: &Call) -> Message {
    match &call.write {
        Write::Renew { token, lease, steps } => add_renewal(message, &call.id, *token, *lease, steps.as_ref()),
        Write::Complete { token, response, retention } => {
            let status = Value::status_of(response);
            let message = add_completion(message, status, Value::Bytes(response.as_encoded()), *retention);
            append_is_owned(message, &call.id, *token)
        }
        Write::Release(token) => add_release(message, &call.id, *token),
        Write::Claim(_) => unreachable!("claims are sent in batches of their own"),
    }
}

/// Renews a lease, and moves the record's expiry by the same amount. There are two `case` expressions:
///
/// * `purge_at` stays if it is at most a year before the value that it would get. Otherwise it is set. That happens if
///   it would be too late, or if the record has yet to get the distant `purge_at` by which the recovery scan finds
///   unfinished work.
/// * `response_body` gets the new step list, unless that is empty or has a lower version than the stored one. A delayed
///   renewal could otherwise erase newer steps. The test from [`is_late`] has two placeholders.
static RENEW: LazyLock<String> = LazyLock::new(|| {
    let are_steps_outdated = is_late("?", "response_body", |digits| format!("0x{digits}"));
    format!(
        "update {{table}} set lease_until = {{at}}, expires_at = {{at}}, \
         purge_at = case when purge_at between {{at}} - interval 1 year and {{at}} then purge_at else {{at}} end, \
         response_body = case when {are_steps_outdated} then response_body \
         else coalesce(nullif(?, x''), response_body) end, \
         updated_at = utc_timestamp(6) \
         where scope = ? and idempotency_key = ? and token = ? and status = 'STARTED' and expires_at > utc_timestamp(6)"
    )
});

fn add_renewal(message: Message, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Message {
    let record = PrimaryKey::of(id);
    // `unsettled` is how long the record is kept after its lease if the request dies.
    let purge_delay = Value::duration(purge_after(lease.unsettled));
    let steps: &[u8] = match steps {
        Some(steps) => steps.as_encoded(),
        None => &[],
    };
    // The test of the version needs only the start of the list, so the whole list is sent just once.
    let start_of_steps = Value::Bytes(&steps[..steps.len().min(version::END)]);

    let values = [
        Value::duration(lease.term),             // lease_until
        Value::duration(lease.total_lifetime()), // expires_at
        purge_delay,                             // the earliest purge_at that can stay
        purge_delay,                             // the latest purge_at that can stay
        purge_delay,                             // the new purge_at
        start_of_steps,                          // whether the new list has a version
        start_of_steps,                          // the number of that version
        Value::Bytes(steps),                     // response_body
        record.scope(),
        record.key(),
        Value::token(&token),
    ];
    message.statement(&RENEW, &values)
}

/// Completes the records that match the condition after this text.
///
/// Without the index hint, the server might read and lock all rows of a small table. `purge_at` is never later than
/// `expires_at`, and here at most an hour earlier. If it is already in that range, it stays as it is, and so does its
/// index.
const COMPLETE: &str = "update {table} force index (primary) set status = 'COMPLETED', \
    response_status = ?, response_body = ?, expires_at = {at}, updated_at = utc_timestamp(6), \
    purge_at = case when purge_at between {at} - interval 1 hour and {at} then purge_at else {at} end \
    where status = 'STARTED' and expires_at > utc_timestamp(6) and ";

/// Adds a [`COMPLETE`]. The caller has to append the condition, with one [`IS_OWNED`] for each record.
fn add_completion(message: Message, status: Value<'_>, response: Value<'_>, retention: Duration) -> Message {
    let retention = Value::duration(retention);
    let values = [
        status,    // response_status
        response,  // response_body
        retention, // expires_at
        retention, // the earliest purge_at that can stay
        retention, // the latest purge_at that can stay
        retention, // the new purge_at
    ];
    message.statement(COMPLETE, &values)
}

/// The condition that matches one record of a [`COMPLETE`].
const IS_OWNED: &str = "scope = ? and idempotency_key = ? and token = ?";

fn append_is_owned(message: Message, id: &RecordId, token: Token) -> Message {
    let record = PrimaryKey::of(id);
    message.append(IS_OWNED, &[record.scope(), record.key(), Value::token(&token)])
}

/// Completions that share one statement, in which each row picks its status and its response by its token.
///
/// That is cheaper than a statement for each completion, because the server parses and replies to each statement
/// separately.
struct SharedCompletion<'a> {
    calls: &'a [Call],
    statuses: Vec<TokenCase<'a>>,
    responses: Vec<TokenCase<'a>>,
    retention: Duration,
}

impl<'a> SharedCompletion<'a> {
    /// Returns `None` unless the calls are several completions with one retention and different tokens.
    fn of(calls: &'a [Call]) -> Option<Self> {
        let [first, _second, ..] = calls else { return None };
        let Write::Complete { retention: shared_retention, .. } = first.write else { return None };
        if shared_retention < MIN_SHARED_RETENTION {
            return None;
        }

        let mut statuses = Vec::new();
        let mut responses = Vec::new();
        let mut tokens = HashSet::new();
        for call in calls {
            let Write::Complete { token, response, retention } = &call.write else { return None };
            if *retention != shared_retention {
                return None;
            }
            let is_new_token = tokens.insert(token);
            if !is_new_token {
                return None;
            }
            statuses.push(TokenCase { token, value: Value::status_of(response) });
            responses.push(TokenCase { token, value: Value::Bytes(response.as_encoded()) });
        }
        Some(Self { calls, statuses, responses, retention: shared_retention })
    }

    fn add_to(&self, message: Message) -> Message {
        add_completion(message, Value::ByToken(&self.statuses), Value::ByToken(&self.responses), self.retention)
            .append_text("(")
            .append_list(self.calls, " or ", |message, call| append_is_owned(message, &call.id, call.write.token()))
            .append_text(")")
    }
}

/// Removes an unfinished record.
///
/// The delete waits for any transaction that is about to commit a completion, so a successful release proves that the
/// record was not completed.
const RELEASE: &str = "delete from {table} \
    where scope = ? and idempotency_key = ? and token = ? and status = 'STARTED' and expires_at > utc_timestamp(6)";

fn add_release(message: Message, id: &RecordId, token: Token) -> Message {
    let record = PrimaryKey::of(id);
    message.statement(RELEASE, &[record.scope(), record.key(), Value::token(&token)])
}
