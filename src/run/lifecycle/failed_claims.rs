//! Frees the record that a failed claim may have written.
//!
//! No work has run under such a claim, but its record looks like that of a crash. It would block the key for the rest
//! of its lease, or until it expires if the request runs at most once.

use std::{future::pending, pin::pin, sync::Arc};

use futures_util::future::{Either, select};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::sleep,
};

use crate::{
    run::{
        rules::final_write::FinalWrite,
        state::{
            active_runs::{LastLook, RunGuard},
            context::RunContext,
            engine::{Engine, FAILED_CLAIMS},
        },
    },
    store::Fenced,
};

/// The pauses between the looks for a claim that the store does not have, in store timeouts. The store may still
/// execute the claim, and a commit that waits for a stalled disk can be neither seen nor cancelled. The default timeout
/// gives five minutes.
const PAUSES: [u32; 8] = [1, 1, 1, 2, 4, 8, 16, 32];

/// How many of those pauses are worth their store calls if the claim would block its key only for one lease.
const SHORT_PAUSES: usize = 3;

impl RunContext {
    /// Releases the claim's record in the background. After a failed takeover, the record is abandoned again instead.
    ///
    /// A claim is most likely to have been written at the start or at the end of an outage. So the first claims keep
    /// half of the permits, and in the other half each new claim displaces the oldest.
    pub(super) fn undo_failed_claim(self: Arc<Self>, mut run_guard: RunGuard) {
        let permit = Arc::clone(&self.engine.failed_claims).try_acquire_owned();
        let is_early = self.engine.failed_claims.available_permits() >= FAILED_CLAIMS / 2;
        // No work runs under this claim, so another key can have its permit.
        run_guard.permit = None;
        // Until the release, other requests in this process see the key as in flight, and not as having an unknown
        // outcome.
        let _ = run_guard.register(&self);
        tokio::spawn(async move {
            let Engine { failed_claims, make_room, .. } = &*self.engine;
            let _permit = match permit {
                Ok(permit) => Ok(permit),
                Err(_) => {
                    make_room.notify_one();
                    Arc::clone(failed_claims).acquire_owned().await
                }
            };
            let displaced = async { if is_early { pending().await } else { make_room.notified().await } };
            select(pin!(displaced), pin!(self.look_for_claim(run_guard))).await;
        });
    }

    async fn look_for_claim(&self, run_guard: RunGuard) {
        let policy = &self.engine.policy;
        let may_block = !policy.retries.reruns();
        let longest = if may_block { policy.retention.max(policy.lease) } else { policy.lease };
        let pauses = if may_block { &PAUSES[..] } else { &PAUSES[..SHORT_PAUSES] };
        let undo = async || {
            let mut final_write =
                if self.claim().replaces.is_some() { FinalWrite::Abandon } else { FinalWrite::Release };
            self.retry(&mut final_write, longest).await
        };
        if undo().await != Some(Fenced::Lost) {
            return;
        }
        // Most failed claims never arrive, so a drain does not wait for the pauses, and gets one more look at once.
        let mut drains = run_guard.leave_until_drain();
        for pause in pauses {
            let mut pause = pin!(sleep(policy.store_timeout.saturating_mul(*pause)));
            while !pause.is_elapsed() {
                let _look = match select(pin!(next_drain(&mut drains)), &mut pause).await {
                    Either::Left((look, _)) => Some(look),
                    Either::Right(_) => None,
                };
                if undo().await == Some(Fenced::Applied) {
                    return;
                }
            }
        }
    }
}

/// Waits for a drain, which waits briefly for the result to be dropped.
async fn next_drain(drains: &mut Receiver<LastLook>) -> LastLook {
    loop {
        match drains.recv().await {
            Ok(look) => return look,
            Err(RecvError::Lagged(_)) => {}
            // The layer is gone.
            Err(RecvError::Closed) => return pending().await,
        }
    }
}
