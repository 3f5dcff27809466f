//! Gets the record of an idempotency key back for a running request that has lost it.
//!
//! A *run*, one execution of a handler, can lose its record in two ways. The store may forget it, for example in a
//! failover. Or the run is so slow that a retry takes the record over, and that retry then ends without a response. In
//! both cases the first run may hold the only response, so it claims the record again under its old fencing token.
//!
//! That must not hide what another run has done. For example, if the retry has started a charge, the first run must not
//! store "sold out" over it. [`reclaim`] therefore acts on what it finds:
//!
//! | the record is | result |
//! | --- | --- |
//! | missing, or this run's after all | `Ours` |
//! | held by another run | `OtherRunActive` |
//! | completed, or for a different request | `Impossible` |
//! | abandoned by another run | `Ours` if further checks pass, otherwise `Impossible` |
//!
//! Those checks compare *steps*, the handler's recorded calls to other services, and *receipts*, the rows that prove
//! its database commits. A run keeps both in its *journal*. A *resumable* handler has no other side effects, so it is
//! safe to run again. A *recovery* is a function that finishes or undoes interrupted work in the background.

use super::final_write::send_final_write;
use crate::{
    run::{
        journal::Journal,
        rules::{final_write::FinalWrite, mode::Mode},
        state::{context::RunContext, ownership::RunStage},
    },
    store::{Claimed, Record, State, StoreError, Token, steps::decode},
};

/// How many claims a run sends to get its record back: one that finds the abandoned record, and one that replaces it.
const MAX_CLAIMS: u32 = 2;

/// Whether a run has got its record back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Reclaimed {
    /// The run owns its record again.
    Ours,
    /// Another run is working. If it ends without a response, a later try may succeed.
    OtherRunActive,
    /// The run must not get the record back, for example because the key has a response or serves another request.
    Impossible,
}

/// Reclaims the record of a run whose work is still running, so that no second run starts.
///
/// `unused_claim` is the fencing token of a claim under which nothing has run, and which may simply be replaced.
pub(in crate::run) async fn reclaim_while_running(
    run: &RunContext,
    unused_claim: Option<Token>,
) -> Result<Reclaimed, StoreError> {
    // Resumable work that has had no side effect yet must not go on. A missing record may mean that a retry has
    // answered "sold out" and deleted it, and this run would then contradict that answer.
    let is_untouched = run.is_untouched(run.state().journal());
    if !run.is_running() || has_timed_out_step_write(run) || is_untouched {
        return Ok(Reclaimed::Impossible);
    }

    let reclaimed = reclaim(run, unused_claim).await?;
    if reclaimed == Reclaimed::Ours && !run.is_running() {
        // The run has ended in the meantime, so nothing else would end the lease that the claim has just written.
        let _ = send_final_write(run, &FinalWrite::Abandon).await?;
        return Ok(Reclaimed::Impossible);
    }
    Ok(reclaimed)
}

/// Returns whether a write of this run has timed out. If the record got this run's token back, that write could still
/// arrive, and replace the steps of another run.
pub(in crate::run) fn has_timed_out_step_write(run: &RunContext) -> bool {
    run.journal_shows(Journal::has_timed_out_write)
}

/// Claims a lost record again, unless another run is working on it or has completed it.
///
/// `unused_claim` is the fencing token of a claim under which nothing has run, and which may simply be replaced.
pub(in crate::run) async fn reclaim(run: &RunContext, unused_claim: Option<Token>) -> Result<Reclaimed, StoreError> {
    let engine = &run.engine;
    let mut claim = run.claim();
    claim.replaces = unused_claim;

    // The receipts may be gone together with the record, so the step list has to repeat their results.
    if let Some(journal) = run.state().journal_mut() {
        journal.list_receipts();
    }

    for _ in 0..MAX_CLAIMS {
        let record = match engine.with_timeout("claim", engine.store.claim(&run.id, &claim)).await {
            Ok(Claimed::Acquired { .. }) => return Ok(Reclaimed::Ours),
            Ok(Claimed::Existing(record)) => record,
            Err(error) if error.is_unavailable() => return Err(error),
            Err(_) => return Ok(Reclaimed::Impossible),
        };
        if record.token == claim.token {
            return Ok(Reclaimed::Ours);
        }
        if !claim.is_same_work(&record) {
            return Ok(Reclaimed::Impossible);
        }
        match record.state {
            State::InFlight { .. } => return Ok(Reclaimed::OtherRunActive),
            State::Completed(_) => return Ok(Reclaimed::Impossible),
            State::Abandoned { .. } => {}
        }

        // A recovery may refund what a handler would book, so it never replaces another run. Nor does a handler get
        // back a record that a recovery has reserved for itself.
        let involves_recovery = engine.role.is_recovery() || engine.policy.is_left_to_recovery(record.steps.as_ref());
        if involves_recovery || would_ignore_step(run, &record).await? {
            return Ok(Reclaimed::Impossible);
        }
        if !try_begin_replacing_other_run(run) {
            return Ok(Reclaimed::Impossible);
        }
        claim.replaces = Some(record.token);
    }

    // Other runs keep winning the race for the record.
    Ok(Reclaimed::OtherRunActive)
}

/// Returns whether this run's response would ignore a step that another run has started on `record`.
async fn would_ignore_step(run: &RunContext, record: &Record) -> Result<bool, StoreError> {
    if !run.state().work.has_response() {
        return Ok(false);
    }
    let Some(receipts) = run.engine.receipts(&run.id, record.token).await? else { return Ok(true) };

    for step_list in record.steps.iter().chain(&receipts) {
        // A list that cannot be read may have any step.
        let Ok(steps) = decode(step_list) else { return Ok(true) };
        if run.journal().lacks_steps_of(&steps) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records in the run's state that it is about to replace another run, or returns `false` if it must not do that.
///
/// The check and the change share one hold of the lock. So the run cannot decide how it ends in between.
fn try_begin_replacing_other_run(run: &RunContext) -> bool {
    let mut state = run.state();

    // A run that is deleting its record has no response to save. And a resumable handler can simply be retried.
    let needs_record = state.ownership.stage() != RunStage::Releasing && run.engine.mode() != Mode::Resumable;
    if !needs_record || state.journal().is_some_and(may_conflict_with_other_run) {
        return false;
    }

    state.ownership.set_had_other_owner();
    true
}

/// Returns whether this run's steps could contradict or erase what another run has done to the record.
fn may_conflict_with_other_run(journal: &Journal) -> bool {
    // This run has seen a transaction fail, but the other run may have committed it.
    journal.has_declined_commit()
        // A failed write may still arrive, and overwrite the other run's steps.
        || journal.has_failed_write()
        // This run has chosen a value with `decide`, such as a price, and the other run may have chosen another.
        || journal.has_decided()
}
