//! A performance heuristic: whether to mark a record for the recovery scan at once, or only when that is needed.
//!
//! The *recovery scan* searches the store for work that a crash has left half done. In a SQL store, it finds those
//! records by a *mark* in an indexed column, so a record needs that mark before its handler has a recorded side effect.
//! Setting the mark updates the index, and so does removing it when the response is stored.
//!
//! Many handlers never need a mark. So PostgreSQL can leave it out of the *claim*, the write that creates the record,
//! and set it with the first renewal of the lease. Whether that pays depends on what the handler does next:
//!
//! | the handler | an unmarked claim | effect on the lead |
//! | --- | --- | --- |
//! | records no side effect | saves index updates | -1 |
//! | starts a *step*, a call to another service | is marked by the write that records the step | +1 |
//! | first *commits* to its own database | needs an extra round trip | set to [`MAX_LEAD`] |
//!
//! The *lead* is a counter in the engine that predicts the next request from the recent ones. While it is above
//! [`CLEAR_LEAD`], claims are marked from the start. A wrong prediction only costs time, so `Relaxed` is enough for it.

use std::{
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, timeout};

use crate::{
    run::{
        rules::policy::Scanning,
        state::{context::RunContext, engine::Engine},
    },
    store::{Claim, Fenced},
};

/// Claims are marked while [`Engine::lead_of_marks`] is above this, because a few steps in a row may be a coincidence.
const CLEAR_LEAD: u32 = 8;

/// The maximum lead. Each claim subtracts 1, so after the last run that needed a mark, at most 256 more claims get one.
const MAX_LEAD: u32 = CLEAR_LEAD + 256;

/// How long a commit waits for its mark. On SQLite, the application may hold the lock that the renewal needs.
const MAX_WAIT_FOR_MARK: Duration = Duration::from_millis(250);

/// Subtracts 1 from the lead for a new claim, and returns the value for its [`Claim::likely_retention`].
///
/// `None` makes the store mark the record at once. `Some` lets it omit the mark, and write the record's likely expiry
/// into the indexed column instead.
pub(in crate::run) fn count_claim_and_choose_hint(engine: &Engine) -> Option<NonZeroU32> {
    let lead = engine.lead_of_marks.fetch_update(Relaxed, Relaxed, |lead| lead.checked_sub(1)).unwrap_or(0);
    if lead > CLEAR_LEAD {
        return None;
    }
    let retention_secs = u32::try_from(engine.policy.retention.as_secs()).unwrap_or(u32::MAX);
    NonZeroU32::new(retention_secs)
}

/// Counts a run as one that needs a mark, if it is about to write its steps for the first time.
pub(super) fn count_marked_run(run: &RunContext) {
    if may_lack_mark(run) {
        // The run's claim has subtracted 1, so this makes up for that and adds 1.
        let _ = run.engine.lead_of_marks.fetch_update(Relaxed, Relaxed, |lead| Some(MAX_LEAD.min(lead + 2)));
    }
}

/// Marks the record before the handler commits to its own database, unless it has a mark already.
///
/// If that fails, the recovery scan still finds the record, but later.
pub(in crate::run) async fn mark_before_commit(run: &Arc<RunContext>) {
    if !may_lack_mark(run) {
        return;
    }
    run.engine.lead_of_marks.store(MAX_LEAD, Relaxed);

    let is_claim_unmarked = run.state().ownership.claim().likely_retention.is_some();
    if is_claim_unmarked {
        // The renewal has its own task, so it outlasts this wait, and the run's final write can wait for it.
        let _ = timeout(MAX_WAIT_FOR_MARK, tokio::spawn(send_mark(Arc::clone(run)))).await;
    }
}

/// Returns whether the record is unmarked unless its claim has marked it. Taking over the record of an earlier attempt
/// always marks it, and so does saving a step.
fn may_lack_mark(run: &RunContext) -> bool {
    run.engine.policy.scan != Scanning::Off && run.attempt.is_first() && !run.journal().is_in_record()
}

/// Sends the renewal that marks the record, unless another commit of the run has already done that.
async fn send_mark(run: Arc<RunContext>) {
    let _renewal_lock = run.renewal_lock.lock().await;
    let Claim { token, lease, likely_retention, .. } = run.claim();
    if likely_retention.is_none() || !run.is_running() {
        return;
    }

    let sent_at = Instant::now();
    let renewal = run.engine.store.renew(&run.id, token, lease, None);
    if let Ok(Fenced::Applied) = run.engine.with_timeout("renew", renewal).await {
        run.state().ownership.set_lease_renewed(sent_at);
    }
    run.state().ownership.set_scan_mark_sent();
}
