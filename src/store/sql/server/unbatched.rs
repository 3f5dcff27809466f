//! Sends a write by itself, and retries it while its row is locked.
//!
//! Most writes share a statement with those of other requests, in a *batch*. The writes here do not, because they are
//! rare or may have to wait. For example, a request that does not know whether its transaction has committed replaces
//! the owner's token in its row, so that the transaction cannot commit later. That write has to wait while the
//! transaction has the row locked.
//!
//! Waiting on the server would hold a connection for as long. So these statements fail quickly if the row is locked,
//! and the waiting happens here, without a connection. Each try also needs one of a few
//! [permits](Table::acquire_with_permit) to queue for a connection. So these writes never keep a batch from getting
//! one, however many there are.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{Dialect, MAINTENANCE_TIMEOUT, Ping, Table};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{connections::Session, retries::RETRY_DELAY},
};

/// The longest backoff between two tries of a write whose record is locked.
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// Calls `write` with a connection, and retries it with exponential backoff until its record is unlocked.
///
/// The retries end after [`MAINTENANCE_TIMEOUT`]. The write is also resent once if its connection breaks.
pub(crate) async fn when_unlocked<D, T, F>(
    table: &Arc<Table<D>>,
    ping: Ping,
    write: impl FnOnce(Arc<Table<D>>, Session<D::Database>) -> F + Clone + Send + 'static,
) -> Result<T, StoreError>
where
    D: Dialect,
    T: Send + 'static,
    F: Future<Output = Result<T, StoreError>> + Send + 'static,
{
    let start = Instant::now();
    let mut backoff = RETRY_DELAY;
    let mut was_resent = false;

    loop {
        let receiver = spawn_try(table, ping, write.clone());
        let error = match receiver.await.map_err(StoreError::unavailable)? {
            Ok(written) => return Ok(written),
            Err(error) => error,
        };

        match error.retry() {
            Retry::Resend if !was_resent => was_resent = true,
            Retry::RowLocked if start.elapsed() < MAINTENANCE_TIMEOUT => {
                sleep(backoff).await;
                backoff = MAX_BACKOFF.min(2 * backoff);
            }
            _ => return Err(error),
        }
    }
}

/// Starts one try of a write in its own task, and returns the receiver for its result.
///
/// In the caller's task, the try would hold its connection or its permit for as long as the caller is not polled.
fn spawn_try<D, T, F>(
    table: &Arc<Table<D>>,
    ping: Ping,
    write: impl FnOnce(Arc<Table<D>>, Session<D::Database>) -> F + Send + 'static,
) -> oneshot::Receiver<Result<T, StoreError>>
where
    D: Dialect,
    T: Send + 'static,
    F: Future<Output = Result<T, StoreError>> + Send + 'static,
{
    let (caller, receiver) = oneshot::channel();
    let task_table = Arc::clone(table);
    table.home().spawn(async move {
        let result = match task_table.acquire_with_permit(&caller, ping).await {
            Ok(session) => write(task_table, session).await,
            Err(error) => Err(error),
        };
        // The caller may be gone.
        let _ = caller.send(result);
    });
    receiver
}
