//! What the SQL stores share about receipts: whether their table exists, and reads in batches.
//!
//! Receipts have a table of their own, which renewals do not touch. The database removes them together with their record,
//! also for a release of this crate that does not know them. A claim may reuse the row of an expired record, so a receipt
//! belongs to a record only if both have the same `created_at`.
//!
//! A completion hides receipts, but does not remove them. A transaction with an old snapshot cannot see the completion,
//! so only the receipt keeps it from committing the same name again.

use std::{
    collections::HashMap,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::{Mutex as AsyncMutex, oneshot};

use super::rows::{self, Columns, identity};
use crate::{
    response::StoredResponse,
    store::{RecordId, StoreError, Token, error::Retry},
};

/// The maximum number of records in one read.
const MAX_BATCH: usize = 256;

pub(crate) type Found = Result<Option<Vec<StoredResponse>>, StoreError>;

/// Reads that wait for their turn. It is empty once they are being sent.
type Batch = Mutex<Vec<(RecordId, Token, oneshot::Sender<Found>)>>;

/// What each database implements.
pub(crate) trait ReceiptTable: Clone + Send + Sync + 'static {
    type Row: Columns + Send;

    /// Reads those of the records that are in flight or abandoned: scope, key, token and one committed receipt in each
    /// row. A record without receipts has a row with null.
    fn read_receipts(&self, ids: &[&RecordId]) -> impl Future<Output = Result<Vec<Self::Row>, StoreError>> + Send;
}

/// The receipts of one store.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    has_table: AtomicBool,
    /// Weak, so the callers get an error if the runtime drops the task of their batch.
    next: Mutex<Weak<Batch>>,
    turn: Arc<AsyncMutex<()>>,
}

impl Receipts {
    /// Returns whether the table exists. Looks for it until it does, because a migration may run at any time.
    pub(crate) async fn has_table(
        &self,
        look: impl Future<Output = Result<bool, StoreError>>,
    ) -> Result<bool, StoreError> {
        if !self.has_table.load(Ordering::Relaxed) && look.await? {
            self.has_table.store(true, Ordering::Relaxed);
        }
        Ok(self.has_table.load(Ordering::Relaxed))
    }

    /// Reads the receipts of a record with the next batch. A batch that is under way may be older than a commit.
    pub(crate) async fn read(&self, table: &impl ReceiptTable, id: &RecordId, token: Token) -> Found {
        let (caller, found) = oneshot::channel();
        if let Some(batch) = self.enqueue(id, token, caller) {
            let (table, turn) = (table.clone(), Arc::clone(&self.turn));
            tokio::spawn(async move {
                let _turn = turn.lock().await;
                send(&table, &batch).await;
            });
        }
        found.await.map_err(StoreError::unavailable)?
    }

    /// Returns the batch if it is new.
    fn enqueue(&self, id: &RecordId, token: Token, caller: oneshot::Sender<Found>) -> Option<Arc<Batch>> {
        let (mut next, call) = (lock(&self.next), (id.clone(), token, caller));
        if let Some(batch) = next.upgrade() {
            let mut calls = lock(&batch);
            if (1..MAX_BATCH).contains(&calls.len()) {
                calls.push(call);
                return None;
            }
        }
        let batch = Arc::new(Mutex::new(vec![call]));
        *next = Arc::downgrade(&batch);
        Some(batch)
    }
}

async fn send(table: &impl ReceiptTable, batch: &Batch) {
    let mut calls = mem::take(&mut *lock(batch));
    calls.retain(|(.., caller)| !caller.is_closed());
    let mut ids: Vec<_> = calls.iter().map(|(id, ..)| id).collect();
    ids.sort_unstable_by_key(|id| (id.scope(), id.key()));
    ids.dedup();
    if ids.is_empty() {
        return;
    }
    let rows = match table.read_receipts(&ids).await {
        Err(error) if error.retry() == Retry::Resend => table.read_receipts(&ids).await,
        rows => rows,
    };
    let records = rows.and_then(|rows| {
        let mut records = HashMap::<_, Vec<_>>::new();
        for row in &rows {
            records.entry((row.text(0)?, row.text(1)?, rows::token(row, 2)?)).or_default().extend(row.bytes(3)?);
        }
        Ok(records)
    });
    let decode = |bytes: &Vec<u8>| StoredResponse::from_encoded(bytes.clone()).map_err(StoreError::damaged);
    for (id, token, caller) in calls {
        let (scope, key) = identity(&id);
        let found = records.as_ref().map_err(StoreError::clone).and_then(|records| {
            let receipts = records.get(&(scope.into_owned(), key.to_owned(), token));
            receipts.map(|receipts| receipts.iter().map(decode).collect()).transpose()
        });
        drop(caller.send(found));
    }
}

// A panic cannot leave the values in an inconsistent state.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks the outcome of a migration, which leaves another table of the same name as it is.
pub(crate) fn check_migrated(has_table: bool, name: &str) -> Result<(), StoreError> {
    if has_table { Ok(()) } else { Err(StoreError::unavailable(super::refused(name, None, "it cannot keep receipts"))) }
}
