//! Makes a call in the middle of a transaction that adds a [receipt](../../../ARCHITECTURE.md#glossary).
//!
//! The cases about receipts use this to check that a takeover, a release or a second transaction is ordered with an
//! open transaction. A correct store either lets the call finish at once, or makes it wait for the transaction. The kit
//! cannot see such a wait, so the transaction pauses only for a [`HeadStart`], which is measured to be long enough for
//! a call that does not wait.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, maybe_done};
use tokio::time::{Instant, timeout};

use super::{
    concurrency::await_all,
    holder::Holder,
    receipts::{NamedReceipt, start_run},
    timing::{LONG_LEASE, MAX_WAIT},
};
use crate::{
    store::{Store, StoreError},
    testing::Application,
};

/// The point at which a transaction pauses for another call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The transaction has taken its snapshot, but has not inserted the receipt yet.
    BeforeStatement,
    /// The transaction has inserted the receipt, but has not committed yet.
    BeforeCommit,
}

impl Pause {
    pub(crate) const ALL: [Self; 2] = [Self::BeforeStatement, Self::BeforeCommit];
}

/// What happened to a transaction, and to the call that was made while it paused.
pub(crate) struct RaceOutcome<T> {
    /// The result of the transaction. An error means that the receipt was not committed.
    pub(crate) commit: Result<(), StoreError>,
    /// The result of the other call.
    pub(crate) other: T,
    /// Whether the other call had returned before the transaction continued.
    pub(crate) other_finished_first: bool,
}

/// Adds a receipt for `holder` in a transaction, and starts the call `other` while that transaction pauses.
///
/// The transaction continues when `other` has returned or has used up its head start. Both then run to their end.
pub(crate) async fn race_against_transaction<T>(
    application: &dyn Application,
    holder: &Holder<'_>,
    receipt: &NamedReceipt,
    pause: Pause,
    head_start: HeadStart,
    other: impl Future<Output = T>,
) -> RaceOutcome<T> {
    let mut transaction = application.begin().await;
    if pause == Pause::BeforeCommit {
        holder.insert_receipt(transaction.as_mut(), receipt).await;
    }

    let mut other = pin!(maybe_done(other));
    let other_finished_first = head_start.run(other.as_mut()).await;

    // The block owns the transaction, so a failed statement rolls it back at once. Otherwise the other call could
    // keep waiting for its locks.
    let finish_transaction = async move {
        if pause == Pause::BeforeStatement {
            transaction.execute(holder.receipt_statement(receipt)).await?;
        }
        transaction.commit().await
    };
    let ((), commit) = join(other.as_mut(), finish_transaction).await;

    let other = other.take_output().expect("the call was awaited");
    RaceOutcome { commit, other, other_finished_first }
}

/// How long a transaction pauses for another call. A call that takes longer counts as waiting for the transaction.
#[derive(Clone, Copy)]
pub(crate) struct HeadStart(Duration);

impl HeadStart {
    /// Measures a head start that suffices for the store's calls, so that a slow call does not count as waiting.
    ///
    /// Call this before the transaction begins.
    pub(crate) async fn for_store_calls(application: &dyn Application) -> Self {
        open_connections(application.store()).await;
        Self::measure(|| time_store_calls(application.store())).await
    }

    /// Measures a head start that suffices for a whole second transaction.
    ///
    /// The store's calls are no measure for that, because the application's connections can be slower.
    pub(crate) async fn for_transaction(application: &dyn Application) -> Self {
        open_connections(application.store()).await;
        Self::measure(|| time_transaction(application)).await
    }

    /// Adds up the latencies of a sequence of calls. `time_calls` makes the calls, and returns the latency of each.
    async fn measure<const CALLS: usize, F>(time_calls: impl Fn() -> F) -> Self
    where
        F: Future<Output = [Duration; CALLS]>,
    {
        const MAX_MEASUREMENTS: usize = 5;
        const FAST_ENOUGH: Duration = Duration::from_millis(20);
        // The margin allows for jitter. It is small, because SQLite's lock is not fair, so the pauses of all cases
        // together have to fit into one lock timeout.
        const MARGIN: Duration = Duration::from_millis(150);

        // In a database with a single writer, a call is also slow while the transaction of another case pauses. A pause
        // of that length would make the next case measure even more. So slow calls are repeated, and the fastest
        // counts.
        let mut fastest = time_calls().await;
        for _ in 1..MAX_MEASUREMENTS {
            if fastest.iter().all(|latency| *latency <= FAST_ENOUGH) {
                break;
            }
            let latencies = time_calls().await;
            for (best, latency) in fastest.iter_mut().zip(latencies) {
                *best = latency.min(*best);
            }
        }

        // A call that does wait for the transaction gives up after `MAX_WAIT`, and has to outlast the pause.
        let total: Duration = fastest.iter().sum();
        Self((total + MARGIN).min(MAX_WAIT / 2))
    }

    /// Polls a call until the head start is used up, and returns whether the call has finished.
    pub(crate) async fn run(self, call: impl Future) -> bool {
        // The time is split into slices, so that a stall of the process uses up only one of them.
        const SLICES: u32 = 10;

        let mut call = pin!(call);
        for _ in 0..SLICES {
            if timeout(self.0 / SLICES, call.as_mut()).await.is_ok() {
                return true;
            }
        }
        false
    }
}

/// Makes the store's pool open as many connections as a case uses at once.
///
/// If the pool opened one during a pause, that time would count as waiting for the transaction, and a store that does
/// not wait would pass.
async fn open_connections(store: &dyn Store) {
    const CONNECTIONS: usize = 3;

    let absent = Holder::new(store, LONG_LEASE);
    let lookups = (0..CONNECTIONS).map(|_| store.lookup(&absent.id)).collect();
    await_all(lookups).await;
}

/// Times each kind of call for which a transaction pauses. The results are ignored, because other cases check them.
async fn time_store_calls(store: &dyn Store) -> [Duration; 5] {
    let old = Holder::new(store, LONG_LEASE);
    let new = old.with_new_token();
    [
        latency_of(store.claim(&old.id, &old.claim)).await,
        latency_of(store.renew(&old.id, old.token(), LONG_LEASE, None)).await,
        latency_of(store.replace_token(&new.id, &new.claim)).await,
        latency_of(store.receipts(&new.id, new.token())).await,
        latency_of(store.release(&new.id, new.token())).await,
    ]
}

/// Times one transaction that adds a receipt.
async fn time_transaction(application: &dyn Application) -> [Duration; 1] {
    let holder = start_run(application, LONG_LEASE).await;
    let receipt = NamedReceipt::random();
    [latency_of(holder.try_add_receipt(application, &receipt)).await]
}

async fn latency_of(call: impl Future) -> Duration {
    let start = Instant::now();
    call.await;
    start.elapsed()
}
