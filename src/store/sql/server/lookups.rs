//! Lets concurrent lookups share one statement. A *lookup* reads a *record*, the row of one idempotency key.
//!
//! After a crash, many retries arrive at once, and each looks up the record that its first try left behind. With a
//! connection for each lookup, none would be left for new requests or for the application. So:
//!
//! 1. The first lookup starts a *batch*, and a task that waits for a connection. Later lookups join the batch
//!    meanwhile.
//! 2. The task reads all records in one statement. Each gets an equal share of [`MAX_SHARED_BYTES`], so with 4 lookups,
//!    a response above 256 KiB is left out.
//! 3. The records that were left out are read again in groups that fit into that limit, the smallest first.
//! 4. If a statement fails in a way that a single record can cause, each of its lookups is repeated alone.

use std::{collections::VecDeque, iter, sync::Arc};

use tokio::sync::oneshot;

use super::{Ping, Records, Table};
use crate::store::{
    Record, RecordId, StoreError,
    error::Retry,
    sql::{
        connections::Session,
        reads::{Batch, NextBatch},
        rows::{Columns, live_record},
    },
};

/// How many bytes of responses one statement reads for several lookups.
///
/// A larger reply could time out, which would fail all of those lookups.
const MAX_SHARED_BYTES: i64 = 1 << 20;

/// The size limit that omits no response.
const ANY_SIZE: i64 = i64::MAX;

/// What the caller of a lookup gets: the record, or `None` if it is absent or has expired.
type LookupResult = Result<Option<Record>, StoreError>;

/// What a statement has returned for one lookup.
#[derive(Clone)]
pub(crate) enum Lookup {
    /// The result for the caller.
    Finished(LookupResult),
    /// The statement has omitted the body of the record, which has this size.
    TooLarge { bytes: i64 },
}

impl Lookup {
    /// The result for a record that has no row.
    pub(crate) const ABSENT: Self = Self::Finished(Ok(None));

    /// Reads a row whose record starts at `record_column`. `omitted_column` has the size of an omitted response.
    pub(crate) fn from_row(row: &impl Columns, record_column: usize, omitted_column: usize) -> Self {
        match row.number(omitted_column) {
            Ok(None) => Self::Finished(live_record(row, record_column)),
            Ok(Some(bytes)) => Self::TooLarge { bytes },
            Err(error) => Self::Finished(Err(error)),
        }
    }
}

/// The lookups of a store and its clones that wait for a connection.
#[derive(Default)]
pub(super) struct Lookups {
    /// The batch that a new lookup joins.
    ///
    /// Once a second tokio runtime calls the store, the store moves its tasks to a [thread of its
    /// own](crate::store::home). Index 0 is used before that move, and index 1 after it. The first runtime may be
    /// blocked, and a lookup that joined its batch would then be stuck too.
    next_batch: [NextBatch<RecordId, LookupResult>; 2],
}

/// A lookup that has no result yet.
struct PendingLookup {
    id: RecordId,
    caller: oneshot::Sender<LookupResult>,
}

/// A lookup whose response was too large for its first statement.
struct LargeLookup {
    lookup: PendingLookup,
    response_bytes: i64,
}

impl Lookups {
    /// Reads a record together with all other lookups that wait for a connection.
    pub(super) async fn look_up<D: Records>(&self, table: &Arc<Table<D>>, id: &RecordId) -> LookupResult {
        let (caller, receiver) = oneshot::channel();
        // If this call comes from a second runtime, `register_caller` moves the store to its own thread.
        let is_on_store_thread = table.home().register_caller();
        let next_batch = &self.next_batch[usize::from(is_on_store_thread)];
        // Only the lookup that starts a batch gets it back, so each batch has one task.
        if let Some(new_batch) = next_batch.enqueue(id.clone(), caller) {
            table.home().spawn(send_batch(Arc::clone(table), new_batch));
        }

        let result = receiver.await.map_err(StoreError::unavailable)?;
        let may_succeed_alone = result.as_ref().is_err_and(may_be_caused_by_another_record);
        if !may_succeed_alone {
            return result;
        }

        let (caller, receiver) = oneshot::channel();
        table.home().spawn(send_alone(Arc::clone(table), PendingLookup { id: id.clone(), caller }));
        receiver.await.map_err(StoreError::unavailable)?
    }
}

/// Returns whether a statement may have failed because of just one of its records.
///
/// An example is a locked row on a server whose reads wait for locks.
fn may_be_caused_by_another_record(error: &StoreError) -> bool {
    matches!(error.retry(), Retry::SplitBatch | Retry::RowLocked | Retry::Conflict)
}

/// Sends a batch of lookups, and gives each caller its result.
async fn send_batch<D: Records>(table: Arc<Table<D>>, batch: Arc<Batch<RecordId, LookupResult>>) {
    // Further lookups can join the batch until it is taken, so the wait for a connection comes first.
    let session = table.acquire().await;
    let reads = batch.take();
    let lookups: Vec<_> =
        iter::zip(reads.wanted, reads.callers).map(|(id, caller)| PendingLookup { id, caller }).collect();

    let max_bytes = match lookups.len() {
        // All callers are gone.
        0 => return,
        1 => ANY_SIZE,
        count => MAX_SHARED_BYTES / count as i64,
    };
    let mut large_lookups = send_statement(&table, session, lookups, max_bytes).await;

    // The smallest responses are read first, so that a large response neither delays nor fails a smaller one.
    large_lookups.sort_by_key(|large| large.response_bytes);
    let mut remaining = VecDeque::from(large_lookups);
    loop {
        let group = take_group(&mut remaining);
        if group.is_empty() {
            return;
        }
        send_statement(&table, table.acquire().await, group, ANY_SIZE).await;
    }
}

/// Takes the next lookups whose responses fit into one statement, and at least one. Skips those whose caller is gone.
fn take_group(remaining: &mut VecDeque<LargeLookup>) -> Vec<PendingLookup> {
    remaining.retain(|large| !large.lookup.caller.is_closed());

    let mut group = Vec::new();
    let mut group_bytes = 0;
    while let Some(next) = remaining.pop_front() {
        group_bytes += next.response_bytes;
        if group_bytes > MAX_SHARED_BYTES && !group.is_empty() {
            remaining.push_front(next);
            break;
        }
        group.push(next.lookup);
    }
    group
}

/// Sends a lookup in a statement of its own.
async fn send_alone<D: Records>(table: Arc<Table<D>>, lookup: PendingLookup) {
    let session = table.acquire_with_permit(&lookup.caller, Ping::Send).await;
    send_statement(&table, session, vec![lookup], ANY_SIZE).await;
}

/// Sends one statement, and gives the callers their results. Returns the lookups whose response exceeds `max_bytes`.
///
/// If acquiring the session has failed, each caller gets that error.
async fn send_statement<D: Records>(
    table: &Table<D>,
    session: Result<Session<D::Database>, StoreError>,
    lookups: Vec<PendingLookup>,
    max_bytes: i64,
) -> Vec<LargeLookup> {
    let ids: Vec<_> = lookups.iter().map(|lookup| &lookup.id).collect();
    let reply = match session {
        Ok(mut session) => D::lookup(table, &mut session, &ids, max_bytes).await,
        Err(error) => Err(error),
    };
    let outcomes = reply.unwrap_or_else(|error| vec![Lookup::Finished(Err(error)); lookups.len()]);

    let mut large_lookups = Vec::new();
    for (lookup, outcome) in iter::zip(lookups, outcomes) {
        match outcome {
            Lookup::Finished(result) => {
                // The caller may be gone.
                let _ = lookup.caller.send(result);
            }
            Lookup::TooLarge { bytes } => large_lookups.push(LargeLookup { lookup, response_bytes: bytes }),
        }
    }
    large_lookups
}
