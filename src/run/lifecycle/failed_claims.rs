//! Frees the record that a failed [claim](../../../ARCHITECTURE.md#glossary) may have written.
//!
//! No work has run under such a claim, but its record looks like that of a crash. It would block the key for the rest
//! of its lease, or until it expires if the request runs at most once. So a background task releases the record. If the
//! store does not have it, the task looks again a few times, because the store may still execute the claim.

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
        active_runs::{LastLook, RunGuard},
        context::RunContext,
        engine::{Engine, MAX_FAILED_CLAIMS},
    },
};

/// The delays between the looks for a claim that the store does not have, in store timeouts. A claim whose commit waits
/// for a stalled disk can be neither seen nor cancelled. With the default timeout, the looks last five minutes.
const LOOK_DELAYS: [u32; 8] = [1, 1, 1, 2, 4, 8, 16, 32];

/// How many of those looks are worth their store calls if the claim would block its key only for one lease.
const LOOKS_WITH_RERUNS: usize = 3;

/// Releases the record of a failed claim in the background. After a failed takeover, the record is abandoned again.
///
/// The number of these tasks is limited. A claim is most likely to have been written at the start or at the end of an
/// outage. So the first claims keep half of the permits, and in the other half each new claim displaces the oldest.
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

/// Undoes the claim, and tries again after each of the [`LOOK_DELAYS`] for as long as the store does not have it.
async fn undo_until_found(run: &RunContext, run_guard: RunGuard) {
    if undo_once(run).await != Retried::Lost {
        return;
    }

    // Most failed claims never arrive, so a drain does not wait for the delays. It gets one more look at once instead.
    let mut drains = run_guard.leave_until_drain();
    let policy = &run.engine.policy;
    let delays = if policy.retries.reruns() { &LOOK_DELAYS[..LOOKS_WITH_RERUNS] } else { &LOOK_DELAYS[..] };
    for store_timeouts in delays {
        let mut delay = pin!(sleep(policy.store_timeout.saturating_mul(*store_timeouts)));
        while !delay.is_elapsed() {
            // A drain waits until this value is dropped.
            let _last_look = match select(pin!(next_drain(&mut drains)), &mut delay).await {
                Either::Left((last_look, _)) => Some(last_look),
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
    let was_takeover = run.claim().replaces.is_some();
    let mut final_write = if was_takeover { FinalWrite::Abandon } else { FinalWrite::Release };

    let policy = &run.engine.policy;
    let time_limit = if policy.retries.reruns() { policy.lease } else { policy.retention.max(policy.lease) };
    retry_final_write(run, &mut final_write, time_limit).await
}

/// Waits for the next drain.
async fn next_drain(drains: &mut Receiver<LastLook>) -> LastLook {
    loop {
        match drains.recv().await {
            Ok(last_look) => return last_look,
            Err(RecvError::Lagged(_)) => {}
            // The layer is gone, so no drain will come.
            Err(RecvError::Closed) => return pending().await,
        }
    }
}
