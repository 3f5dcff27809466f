//! Keeps trying to save a request's outcome after the store has failed.
//!
//! A handler has charged a card, and the store goes down just before the response is saved. The client should not wait
//! for the end of the outage. But if the response were dropped, a retry could run the handler again. So a background
//! task repeats this *final write*. The request stays registered as active meanwhile, which keeps renewing its
//! ownership of the idempotency key, and makes a graceful shutdown (a *drain*) wait.

use std::sync::Arc;

use tokio::{sync::OwnedSemaphorePermit, time::sleep};

use super::remove_unneeded_copies;
use crate::{
    observe::{self, Event},
    run::{
        lifecycle::{
            repeats::{self, Retried},
            run::Run,
            writes::Written,
        },
        rules::final_write::FinalWrite,
        state::{active_runs::RunGuard, engine::FIRST_RETRY_DELAY},
    },
};

/// What a run holds on to while its final write is retried in the background.
struct BackgroundWriteGuard {
    /// Counts the write in the gauge of pending writes. Keep this field above `run_guard`: fields are dropped in order,
    /// and the gauge has to be at 0 when a drain ends.
    _pending_gauge: Option<observe::GaugeGuard>,
    /// Keeps the request active.
    run_guard: Option<RunGuard>,
    /// Counts the response among those that wait in memory.
    _backlog_permit: Option<OwnedSemaphorePermit>,
}

impl Run {
    /// Spawns a task that retries the final write, for at most as long as the response would be kept.
    ///
    /// To bound memory, only a limited number of full responses wait for the store. Further responses are reduced to
    /// their status, which still prevents a second run. So is a response that the store has rejected, for example as
    /// too large.
    pub(super) fn retry_in_background(
        &self,
        mut final_write: FinalWrite,
        first_try: &Written,
        mut run_guard: Option<RunGuard>,
    ) {
        let run = Arc::clone(&self.context);
        let backlog_permit = match final_write {
            FinalWrite::Complete(_) => Arc::clone(&run.engine.backlog).try_acquire_owned().ok(),
            // These hold no response, so they must not take the place of one.
            FinalWrite::Release | FinalWrite::Abandon => None,
        };
        if first_try.is_rejected() || backlog_permit.is_none() {
            final_write.keep_status_only();
        }

        // The handler has ended, so it no longer counts towards the limit on concurrent runs.
        if let Some(run_guard) = &mut run_guard {
            run_guard.release_permit();
        }
        // If another request may have the key by now, this write does not count as pending.
        let pending_gauge = if first_try.is_superseded() { None } else { Some(observe::GaugeGuard::pending()) };

        tokio::spawn(async move {
            let guard =
                BackgroundWriteGuard { _pending_gauge: pending_gauge, run_guard, _backlog_permit: backlog_permit };
            sleep(FIRST_RETRY_DELAY).await;
            match repeats::retry_final_write(&run, &mut final_write, run.engine.policy.retention).await {
                Retried::Applied => remove_unneeded_copies(&run, &final_write, guard.run_guard.as_ref()),
                Retried::Lost => {}
                Retried::GivenUp => run.engine.warnings.emit(&Event::WriteGivenUp(&run.id)),
            }
        });
    }
}
