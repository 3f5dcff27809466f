//! Makes sure that a step's result is in the store before the handler gets it.
//!
//! A *step* is a handler's call to another service, whose result is saved so that a retry need not repeat it. Suppose
//! that a handler got the result of a charge, shipped the order, and crashed before that result was saved. The retry
//! would not know that the charge had succeeded. [`Call::deliver_when_saved`] prevents that.
//!
//! The *journal* is the in-memory list of the calls of one execution of the handler (a *run*). The store keeps a copy,
//! the *step list*, which each write replaces as a whole.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

use super::call::Call;
use crate::run::{
    journal::Journal,
    record::step_list::{save_steps, unconfirmed_write},
    rules::step_error::Failure,
};

/// How long a step waits for its [faster rivals](Call::wait_for_faster_rivals). A retry may never call them.
const RIVAL_TIMEOUT: Duration = Duration::from_millis(100);

/// How often a waiting step checks whether its faster rivals have returned.
const RIVAL_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Call<'_> {
    /// Writes the step list to the store, if `is_needed` returns `true` for the journal and this call's name.
    pub(super) async fn write_step_list_if(&self, is_needed: fn(&Journal, &str) -> bool) -> Result<(), Failure> {
        if !is_needed(&self.run.journal(), self.name) {
            return Ok(());
        }

        // The handler may drop this future at any time. A write that was cut off could still reach the store after the
        // handler has ended. So the write gets its own task, for which the end of the run can wait.
        let run = Arc::clone(self.run);
        let name = self.name.to_owned();
        let write = tokio::spawn(async move { save_steps(&run, |journal| is_needed(journal, &name)).await });
        write.await.unwrap_or(Err(Failure::Lost))
    }

    /// Returns the JSON of a finished call's result, once the store has that result.
    ///
    /// A new result is written first. A result that was read from the store needs no write. In both cases the journal
    /// then counts the result as delivered, and rejects a second call with the same name.
    pub(super) async fn deliver_when_saved(&self) -> Result<String, Failure> {
        self.write_step_list_if(Journal::is_unsaved).await?;
        if self.run.journal().has_faster_rival(self.name) {
            Box::pin(self.wait_for_faster_rivals()).await;
        }

        let mut journal = self.run.journal();
        // A write that has timed out may still arrive, and replace the list that has this result.
        if journal.is_unsaved(self.name) && journal.has_timed_out_write() {
            return Err(unconfirmed_write());
        }

        let json = journal.deliver(self.name)?;
        json.ok_or_else(|| {
            Failure::Changed(format!(
                "the step {:?} has finished, but its result could not be written as JSON, or was too large",
                self.name
            ))
        })
    }

    /// Waits until the *faster rivals* have returned: the steps that ran concurrently with this one and finished first.
    ///
    /// A handler may race two steps and act on the winner. In a retry both have saved results, so whichever is polled
    /// first would win. Waiting gives the race the same winner as before.
    async fn wait_for_faster_rivals(&self) {
        let started_at = Instant::now();
        yield_now().await;
        while self.run.journal().has_faster_rival(self.name) && started_at.elapsed() < RIVAL_TIMEOUT {
            sleep(RIVAL_POLL_INTERVAL).await;
        }
    }
}
