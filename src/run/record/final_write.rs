//! Sends the write with which a *run*, one execution of a handler, gives up the record of its idempotency key.
//!
//! Storing the response or deleting the record needs nothing but the run's fencing token. Nearly all of this file is
//! about the third case: the run was interrupted, and *abandons* the record. That write has to tell the next attempt
//! three things:
//!
//! * **What has been done.** The handler's recorded calls to other services are its *steps*. The run has them in its
//!   *journal*, and the record stores them as one *step list*, which each write replaces.
//! * **Whether a retry may run.** A layer that runs requests *at most once* blocks the retry after a crash, unless the
//!   record has steps. A run without steps can leave an [`EndMark`] in the step list: `Rerun` lifts the block, and
//!   `BrokenOff` says that no response will follow.
//! * **How long the record is kept.** A record without steps has no work to finish, so it can usually expire.
//!
//! `lifecycle::end` chooses the write, and deals with a failure.

use crate::{
    response::StoredResponse,
    run::{
        rules::{final_write::FinalWrite, policy::Scanning},
        state::context::{EarlierSteps, RunContext},
    },
    store::{Fenced, StoreError, lifetime::Kept, steps::EndMark},
};

/// Sends the final write of a run once. If it fails, or the record belongs to another run, the caller has to react.
pub(in crate::run) fn send_final_write<'a>(
    run: &'a RunContext,
    final_write: &'a FinalWrite,
) -> impl Future<Output = Result<Fenced, StoreError>> + 'a {
    let mut claim = run.claim();
    let mut step_list = None;
    if matches!(final_write, FinalWrite::Abandon) {
        step_list = final_step_list(run);
        if let Some(kept) = lifetime_without_steps(run) {
            claim.lease.keep(kept);
        }
    }
    run.engine.write(&run.id, &claim, final_write, step_list)
}

/// Returns whether the work has asked for a rerun that stays blocked until the final write has arrived.
///
/// That is so if the record does not show a reason for a rerun yet. The write then carries either an end mark, or the
/// first step list. The latter happens after a failed database commit, which unlike a step is not recorded in advance.
pub(in crate::run) fn rerun_needs_final_write(run: &RunContext) -> bool {
    let is_at_most_once = run.engine.policy.retries.is_at_most_once();
    let asks_for_rerun = is_at_most_once && run.state().work.end_mark() == Some(EndMark::Rerun);
    asks_for_rerun && (needs_end_mark(run) || !run.journal().is_in_record())
}

/// Writes to an abandoned record that this run has taken it over, but has not started the handler.
///
/// An operator who resolves a step by hand first looks it up at the service. That finding is refused as outdated if a
/// later attempt may have called the step, and by default every attempt may have. `last_calls` records the exceptions.
/// Failures are ignored, because the default is safe.
pub(in crate::run) async fn record_that_nothing_was_called(run: &RunContext) {
    let claim = run.claim();
    let Some(mut last_calls) = run.state().take_last_calls() else { return };
    let Ok(Some(record)) = run.engine.look_up(&run.id).await else { return };
    let Some(step_list) = record.steps else { return };
    // Give up if another run has the record by now, or if the list is encrypted (*sealed*) and cannot be edited.
    if record.token != claim.token || step_list.is_sealed() {
        return;
    }

    last_calls.read(Some(&step_list));
    let step_list = last_calls.write(step_list, claim.token, run.attempt.get());
    let _ = run.engine.write(&run.id, &claim, &FinalWrite::Abandon, Some(step_list)).await;
}

/// Returns the step list with which a run abandons its record, or `None` to leave the stored list as it is.
fn final_step_list(run: &RunContext) -> Option<StoredResponse> {
    let own_list = encode_journal(run);
    let end_mark = run.state().work.end_mark();
    if !needs_end_mark(run) {
        return own_list;
    }

    // A run without a mark, such as one that has timed out, has to look like a crash. A list without a mark would count
    // as steps and allow a rerun, so none is written.
    let end_mark = end_mark?;
    let list_to_mark = match (own_list, &run.earlier_steps) {
        (Some(own_list), _) => Some(own_list),
        (None, EarlierSteps::OnlyMark(earlier_list)) => Some(earlier_list.clone()),
        (None, EarlierSteps::None | EarlierSteps::Present) => None,
    };
    Some(end_mark.write(list_to_mark, run.token()))
}

/// Returns whether only an end mark can show how this run has ended. Steps allow a rerun without one.
fn needs_end_mark(run: &RunContext) -> bool {
    // After another run has owned the record, a mark could replace that run's list.
    run.engine.policy.retries.is_at_most_once() && !run.has_steps() && !run.state().ownership.had_other_owner()
}

/// Encodes the journal of an interrupted run, or returns `None` if the stored list must not change.
fn encode_journal(run: &RunContext) -> Option<StoredResponse> {
    let has_transaction = run.has_begun_transaction();
    let mut journal = run.journal();
    if has_transaction {
        // Work that has used its transaction counts as having carried on without the steps that have just failed.
        journal.continue_after_failures();
    }
    // Include the results of the work's database commits, and say which steps have never sent their call.
    journal.list_receipts();
    journal.flag_unsent();

    // The next attempt, or the recovery scan, has to know whether this attempt has started anything.
    let has_started = journal.has_calls() || has_transaction;
    let step_list = journal.encode(has_started)?;

    // This list could erase the other run's steps, so `save_steps_after_other_owner` merges the two lists instead.
    let state = journal.state();
    if state.ownership.had_other_owner() {
        return None;
    }

    // After a takeover, also record which attempt was the last to call each step. See `record_that_nothing_was_called`.
    let Some(earlier_calls) = state.last_calls() else { return Some(step_list) };
    let attempt = run.attempt.get();
    let last_calls = journal.last_calls(earlier_calls, attempt);
    Some(last_calls.write(step_list, state.ownership.claim().token, attempt))
}

/// Returns how long to keep an abandoned record that is known to have no steps, or `None` to leave its lifetime as it
/// is.
///
/// That lifetime was chosen before the handler ran. It had to allow for half-done work, so it may be unlimited.
fn lifetime_without_steps(run: &RunContext) -> Option<Kept> {
    let journal = run.journal();
    let state = journal.state();
    let may_have_steps = !run.attempt.is_first() || journal.has_calls() || state.ownership.had_other_owner();
    if may_have_steps {
        return None;
    }

    let policy = &run.engine.policy;
    let blocks_key = policy.retries.is_at_most_once() && state.work.end_mark() != Some(EndMark::Rerun);
    if !blocks_key {
        return Some(policy.kept_without_steps());
    }

    // The background scan for interrupted work reports a blocked key, and later deletes it. If that scan runs here, the
    // record keeps the lifetime by which the scan finds it. Otherwise the record has to expire by itself.
    let is_scanned = policy.scan >= Scanning::AfterUse && run.engine.store.as_inspect().is_some();
    if is_scanned { None } else { Some(Kept::retained(policy.blocks_for())) }
}
