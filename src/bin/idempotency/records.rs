//! Reads [records](../../../ARCHITECTURE.md#glossary) for the commands, and checks that a command may change them.
//!
//! An operator lists a key, finds out what its request did, and then passes the listed attempt ID to a command. A retry
//! can run at any time in between, and acting on the outdated finding could cause a second charge. So each command
//! checks the record's state and attempt with the `expect_*` functions, whose failures say what to do instead.

use tower_idempotency::{
    Settled, StoredResponse,
    listing::{self, LookedUp},
    store::{Filter, Inspect, Record, RecordId, State, StoreError, Summary},
};

use crate::{failure::Failure, quote};

/// The number of records that one store call lists.
pub(crate) const PAGE_SIZE: usize = 1000;

/// The largest number of responses that [`sample_responses`] returns.
const SAMPLE_SIZE: usize = 100;

/// A stored response that serves as an example of what the service writes.
pub(crate) struct Sample {
    pub(crate) id: RecordId,
    pub(crate) response: StoredResponse,
}

/// Reads a record, and fails if the key has none.
pub(crate) async fn find(store: &dyn Inspect, id: &RecordId) -> Result<Record, Failure> {
    store.lookup(id).await?.ok_or_else(|| no_record(id))
}

/// Reads the summary of one record. Unlike the record, its summary shows the expiry and whether the key is stuck.
pub(crate) async fn summary(store: &dyn Inspect, id: &RecordId) -> Result<Option<Summary>, Failure> {
    let page = store.list(&listing::only(id), None, 1).await?;
    Ok(page.records.into_iter().find(|summary| summary.key == *id.key()))
}

/// Reads the receipts of a record. The list is empty for a completed record.
///
/// Fails if another run has taken over or completed the record since it was read.
pub(crate) async fn receipts(
    store: &dyn Inspect,
    id: &RecordId,
    record: &Record,
) -> Result<Vec<StoredResponse>, Failure> {
    if matches!(record.state, State::Completed(_)) || !store.keeps_receipts().await? {
        return Ok(Vec::new());
    }
    let receipts = store.receipts(id, record.token).await?;
    receipts.ok_or_else(|| Failure::Unchanged("the record has just changed; try again".to_owned()))
}

/// Reads the receipts of a record, and returns an empty list if another run has taken over or completed the record.
pub(crate) async fn receipts_or_empty(
    store: &dyn Inspect,
    id: &RecordId,
    record: &Record,
) -> Result<Vec<StoredResponse>, StoreError> {
    if !store.keeps_receipts().await? {
        return Ok(Vec::new());
    }
    Ok(store.receipts(id, record.token).await?.unwrap_or_default())
}

/// Returns the ID of a record that was listed with `filter`.
///
/// A listing omits a scope that is too long. The ID is then known only if the filter names the scope.
pub(crate) fn listed_id(summary: &Summary, filter: &Filter) -> Option<RecordId> {
    let scope = summary.scope.as_ref().or(filter.wanted_scope())?;
    Some(RecordId::new(scope.clone(), summary.key.clone()))
}

/// Reads some of the stored responses that match `filter`, from at most `max_pages` pages. Skips damaged records.
pub(crate) async fn sample_responses(
    store: &dyn Inspect,
    filter: Filter,
    max_pages: usize,
) -> Result<Vec<Sample>, Failure> {
    let filter = filter.completed();
    let mut samples = Vec::new();
    let mut cursor = None;

    for _ in 0..max_pages {
        let page = store.list(&filter, cursor.as_ref(), PAGE_SIZE).await?;
        let ids = page.records.iter().filter_map(|summary| listed_id(summary, &filter));
        for id in ids.take(SAMPLE_SIZE - samples.len()) {
            match store.lookup(&id).await {
                Ok(Some(Record { state: State::Completed(response), .. })) => samples.push(Sample { id, response }),
                Ok(_) => {}
                Err(error) if error.is_damaged() => {}
                Err(error) => return Err(error.into()),
            }
        }

        cursor = page.next;
        if samples.len() == SAMPLE_SIZE || cursor.is_none() {
            break;
        }
    }
    Ok(samples)
}

/// Fails unless the record's last run was interrupted.
pub(crate) fn expect_abandoned(id: &RecordId, record: &Record) -> Result<(), Failure> {
    match record.state {
        State::Abandoned { .. } => Ok(()),
        State::Completed(_) => Err(cannot_change(id, Settled::Completed)),
        State::InFlight { .. } => Err(cannot_change(id, Settled::InFlight)),
    }
}

/// Fails unless the record is abandoned or has a stored server error. No other can be settled or released.
pub(crate) fn expect_abandoned_or_server_error(id: &RecordId, record: &Record) -> Result<(), Failure> {
    if listing::has_server_error(record) {
        return Ok(());
    }
    expect_abandoned(id, record)
}

/// Fails unless the operator has passed a whole attempt ID.
///
/// An attempt number is not enough. A removed key starts at attempt 1 again, so a repeated command with only that
/// number could affect the key's next run.
pub(crate) fn expect_attempt_id(attempt: Option<LookedUp>) -> Result<(), Failure> {
    if attempt.is_some_and(LookedUp::is_exact) {
        return Ok(());
    }
    Err(Failure::usage(
        "pass the `attempt_id` that `list` or `show` printed before your lookup, as in --attempt 1-5f0c2a9e, so that \
         this command cannot affect a later run of the key",
    ))
}

/// Fails if any part of the request may have run since the attempt that the operator has looked up.
pub(crate) fn expect_no_run_since(attempt: LookedUp, record: &Record) -> Result<(), Failure> {
    // Without a step's name, the check covers the whole request.
    let step = None;
    let is_retraction = false;
    attempt.check(record, step, is_retraction).map_err(Failure::rejected)
}

/// Reads a record again after the confirmation prompt, and fails if it differs from the record that was `confirmed`.
///
/// A retry may have run and been interrupted while the prompt was open, and nobody has checked what that retry did.
pub(crate) async fn expect_unchanged(store: &dyn Inspect, id: &RecordId, confirmed: &Record) -> Result<(), Failure> {
    // The write that replaces or removes a stored error makes this check itself.
    if listing::has_server_error(confirmed) {
        return Ok(());
    }

    let current = find(store, id).await?;
    expect_abandoned(id, &current)?;
    if current.token == confirmed.token && current.steps == confirmed.steps {
        return Ok(());
    }
    Err(Failure::Unchanged(format!(
        "a retry with the key {} was interrupted in the meantime and may have taken effect; nothing was changed",
        quote::key(id.key())
    )))
}

/// Fails unless the layer has made the change that a command asked for.
pub(crate) fn expect_done(id: &RecordId, result: Result<Settled, StoreError>) -> Result<(), Failure> {
    match result.map_err(Failure::from_write_error)? {
        Settled::Done => Ok(()),
        obstacle => Err(cannot_change(id, obstacle)),
    }
}

/// Returns the failure for a record that cannot be settled, released or resumed because of `obstacle`.
pub(crate) fn cannot_change(id: &RecordId, obstacle: Settled) -> Failure {
    let key = quote::key(id.key());
    match obstacle {
        Settled::Absent => no_record(id),
        Settled::HasReceipt => Failure::Unchanged(format!(
            "the key {key} was not released, because it has the receipt of a committed transaction. Use `resume` to \
             let a retry or a recovery finish the work"
        )),
        Settled::Completed => Failure::Unchanged(format!(
            "the key {key} is completed and already has a response; nothing was changed. Sending a new key instead \
             would run the whole request again, including its finished steps"
        )),
        _ => Failure::Unchanged(format!(
            "a request with the key {key} is still running; nothing was changed. If its process has died, try again \
             when the lease has expired; `idempotency show` prints the time left"
        )),
    }
}

/// Returns the failure for a key without a record. The message points out likely mistakes with `--scope`.
pub(crate) fn no_record(id: &RecordId) -> Failure {
    let in_scope = match id.scope().as_str() {
        "" => "without a scope; `idempotency list` shows the scopes, and --scope selects one".to_owned(),
        "-" => "in the scope \"-\"; if `list` shows the scope as -, omit --scope".to_owned(),
        scope => format!("in the scope {}", quote::word(scope)),
    };
    Failure::Unchanged(format!("there is no record of the key {} {in_scope}", quote::key(id.key())))
}
