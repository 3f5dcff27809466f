//! The layer's side of a transaction: it prepares one for each run, and then commits it or rolls it back.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use http::Extensions;
use sqlx::Database;
use tokio::time::timeout;

use super::{Shared, SqlTransaction, Transact};
use crate::{
    response::StoredResponse,
    store::{
        Committed, RecordId, StoreError, StoreTransaction, Token, TransactionMonitor,
        batch::{Call, Write},
    },
    task::sync::{to_end, to_end_with},
};

/// How long to wait for a rollback. After that the connection counts as lost, and the rollback goes on in the background.
const ROLLBACK: Duration = Duration::from_secs(2);

/// Prepares the transaction of a run. Adds the handler's access to the extensions, and returns the layer's side.
pub(crate) fn prepare<DB: Database>(
    database: Arc<dyn Transact<DB>>,
    id: &RecordId,
    token: Token,
    extensions: &mut Extensions,
) -> Box<dyn StoreTransaction> {
    let shared = Arc::new(Shared {
        database,
        id: id.clone(),
        token,
        ended: AtomicBool::new(false),
        lost: AtomicBool::new(false),
        monitor: TransactionMonitor::of(extensions),
        slot: Arc::default(),
    });
    extensions.insert(SqlTransaction { run: Arc::clone(&shared) });
    Box::new(Run { shared })
}

/// The layer's side of a [`SqlTransaction`].
struct Run<DB: Database> {
    shared: Arc<Shared<DB>>,
}

#[async_trait]
impl<DB: Database> StoreTransaction for Run<DB> {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        // Checked first, so that a refused response leaves the transaction usable.
        self.shared.database.check_response(response)?;
        self.shared.ended.store(true, Ordering::SeqCst);
        let Ok(mut slot) = self.shared.slot.try_lock() else {
            return Err(StoreError::unavailable("the handler has returned, but something still holds its transaction"));
        };
        let transaction = slot.take();
        drop(slot);
        let shared = &self.shared;
        if shared.is_lost() {
            return Ok(Committed::Ended);
        }
        let Some(transaction) = transaction else { return Ok(Committed::Untouched) };
        let completion = Call::new(
            &shared.id,
            Write::Complete(shared.monitor.new_token().unwrap_or(shared.token), response.clone(), retention),
        );
        // The layer drops a call that takes too long, and the connection must be restored before it is used again.
        let committed =
            to_end_with(async move |caller| transaction.commit(&completion, || !caller.is_gone()).await).await;
        if matches!(committed, Ok(Committed::Ended)) {
            shared.set_lost();
        }
        committed
    }

    async fn rollback(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        // If the transaction is in use, it is rolled back when its guard is dropped.
        if let Some(transaction) = self.shared.take()
            && timeout(ROLLBACK, to_end(Arc::clone(&self.shared).roll_back(transaction))).await.is_err()
        {
            self.shared.set_lost();
        }
    }

    fn is_untouched(&self) -> bool {
        !self.shared.is_lost() && self.shared.slot.try_lock().is_ok_and(|slot| slot.is_none())
    }
}

impl<DB: Database> Drop for Run<DB> {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        drop(self.shared.take());
    }
}

impl<DB: Database> fmt::Debug for Run<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run").field("ended", &self.shared.ended).finish_non_exhaustive()
    }
}
