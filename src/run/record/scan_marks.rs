//! Decides when a record is marked for the [recovery scan](../../../ARCHITECTURE.md#glossary), to save index updates
//! and round trips.
//!
//! A SQL store must mark a record before its work can have a side effect. Setting the mark updates an index, and so
//! does the completion that removes it. PostgreSQL therefore omits the mark from a claim that will probably only be
//! completed, and sets it with the first renewal. This saves index updates for resumable handlers without steps.
//!
//! A step records its intent with a renewal, which also sets the mark. A commit that follows no step has to send an
//! extra renewal. In both cases, marking the claim from the start would have been cheaper. So the engine keeps a *lead*
//! of the runs that needed a mark over those that did not, and marks all claims while that lead is clear.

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

/// The maximum lead. A commit that follows no step sets it directly, so at most 256 claims are marked needlessly.
const MAX_LEAD: u32 = CLEAR_LEAD + 256;

/// How long a commit waits for its mark. On SQLite, the application may hold the lock that the renewal needs.
const MAX_WAIT_FOR_MARK: Duration = Duration::from_millis(250);

/// Counts a new claim as one that needs no mark, and returns its [`Claim::likely_retention`].
///
/// A claim with a likely retention may stay unmarked, so this returns `None` while most runs need a mark.
pub(in crate::run) fn count_claim(engine: &Engine) -> Option<NonZeroU32> {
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

/// Marks the record before a receipt is written. If that fails, the recovery scan still finds the record, but later.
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

/// Returns whether only the claim can have marked the record. A takeover and a write of the steps always mark it.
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
        run.state().ownership.note_renewed(sent_at);
    }
    run.state().ownership.note_scan_mark_sent();
}
