//! Cleans up after a request whose *claim*, the write that reserves its idempotency key, has returned an error.
//!
//! Suppose that the claim times out, and the client gets a 503. The store may have written the key's record anyway, or
//! may still do so. No handler has run, but the record looks like that of a crash. It would block retries until its
//! lease ends, or even until it expires if the layer never reruns a crashed request.
//!
//! So a background task undoes the claim. The write carries the claim's fencing token, so it cannot harm another
//! request:
//!
//! 1. Send the write until the store replies.
//! 2. If the store has no record with that token, the claim may still be on its way. Check again a few times.
//! 3. If a graceful shutdown (a *drain*) begins during such a delay, check at once.

use std::{future::pending, pin::pin, sync::Arc};

use futures_util::future::{Either, select};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::sleep,
};

use super::repeats::{Retried, retry_final_write};
use crate::run::{
    rules::final_write::FinalWrite,
    state::{
        active_runs::{RecheckRequest, RunGuard},
        context::RunContext,
        engine::{Engine, MAX_FAILED_CLAIMS},
    },
};

/// The delays between the checks for a claim that the store does not have, as multiples of the store timeout.
///
/// A claim whose commit waits for a stalled disk can be neither seen nor cancelled. With the default timeout of 5 s,
/// the 65 timeouts cover a stall of about five minutes.
const RECHECK_DELAYS: [u32; 8] = [1, 1, 1, 2, 4, 8, 16, 32];

/// How many of the [`RECHECK_DELAYS`] are used if retries may rerun a crashed request. The record then blocks its key
/// for only one lease, so more checks are not worth their store calls.
const RECHECKS_WITH_RERUNS: usize = 3;

/// Spawns the task that undoes a failed claim.
///
/// Each task needs one of [`MAX_FAILED_CLAIMS`] permits, which bounds memory in a long outage. A claim is most likely
/// to have been written at the start or at the end of the outage, so those are the ones to keep. The tasks that get the
/// first half of the permits keep them. In the second half, a new task cancels the oldest if no permit is left.
pub(super) fn undo_failed_claim(run: Arc<RunContext>, mut run_guard: RunGuard) {
    let permit = Arc::clone(&run.engine.failed_claims).try_acquire_owned();
    let is_among_first = run.engine.failed_claims.available_permits() >= MAX_FAILED_CLAIMS / 2;

    // No work runs under this claim, so another key can have its `max_runs` permit.
    run_guard.release_permit();
    // Until the release, other requests in this process see the key as in flight, and not as having an unknown outcome.
    let _ = run_guard.register(&run);

    tokio::spawn(async move {
        let Engine { failed_claims, make_room, .. } = &*run.engine;
        let _permit = match permit {
            Ok(permit) => Ok(permit),
            Err(_) => {
                // This cancels the task that has waited longest in the `select` below, which frees its permit.
                make_room.notify_one();
                Arc::clone(failed_claims).acquire_owned().await
            }
        };

        let undo = pin!(undo_until_found(&run, run_guard));
        if is_among_first {
            undo.await;
        } else {
            select(pin!(make_room.notified()), undo).await;
        }
    });
}

/// Undoes the claim, and tries again after each of the [`RECHECK_DELAYS`] for as long as the store does not have it.
async fn undo_until_found(run: &RunContext, run_guard: RunGuard) {
    // `Lost` means that the store has replied, and has no record with this claim's token.
    if undo_once(run).await != Retried::Lost {
        return;
    }

    // Most failed claims never arrive, so a drain does not wait for the delays. It gets one more check at once instead.
    let mut drains = run_guard.leave_and_subscribe_to_drains();
    let policy = &run.engine.policy;
    let delays = if policy.retries.reruns() { &RECHECK_DELAYS[..RECHECKS_WITH_RERUNS] } else { &RECHECK_DELAYS[..] };
    for store_timeouts in delays {
        let mut delay = pin!(sleep(policy.store_timeout.saturating_mul(*store_timeouts)));
        while !delay.is_elapsed() {
            // A drain waits until this value is dropped.
            let _recheck = match select(pin!(next_drain(&mut drains)), &mut delay).await {
                Either::Left((recheck, _)) => Some(recheck),
                Either::Right(_) => None,
            };
            if undo_once(run).await == Retried::Applied {
                return;
            }
        }
    }
}

/// Sends the write that undoes the claim, and retries it for as long as the claim's record could block its key.
async fn undo_once(run: &RunContext) -> Retried {
    // A takeover has claimed the record of an interrupted run. Deleting it would erase the trace of that run, so only
    // its lease is ended. Any other claim can only have created a new record, which is deleted.
    let was_takeover = run.claim().replaces.is_some();
    let mut final_write = if was_takeover { FinalWrite::Abandon } else { FinalWrite::Release };

    let policy = &run.engine.policy;
    let time_limit = if policy.retries.reruns() { policy.lease } else { policy.retention.max(policy.lease) };
    retry_final_write(run, &mut final_write, time_limit).await
}

/// Waits for the next drain.
async fn next_drain(drains: &mut Receiver<RecheckRequest>) -> RecheckRequest {
    loop {
        match drains.recv().await {
            Ok(recheck) => return recheck,
            Err(RecvError::Lagged(_)) => {}
            // The layer is gone, so no drain will come.
            Err(RecvError::Closed) => return pending().await,
        }
    }
}
