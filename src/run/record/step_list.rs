//! Loads a run's [journal](../../../ARCHITECTURE.md#the-map) from the step list of its record, and saves it there.
//!
//! A write replaces the whole list. So a run writes one list at a time, and if another run has owned the record in the
//! meantime, it first reads what that run has added. Otherwise its own list would erase the other run's finished steps.
//! Each write also renews the lease.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::{
    reclaim::{Reclaimed, reclaim_while_running},
    scan_marks,
};
use crate::{
    response::StoredResponse,
    run::{
        journal::Journal,
        rules::{policy::Policy, step_error::Failure},
        state::{context::RunContext, engine::FIRST_RETRY_DELAY},
    },
    store::{
        Claim, Fenced, Record, StoreError, StoredStep,
        steps::{EndMark, Owner, decode, is_stacked},
    },
};

/// Adds the steps of earlier attempts to the journal, unless it already has them.
pub(in crate::run) async fn load_steps(run: &RunContext) -> Result<(), Failure> {
    if !run.journal().is_unread() {
        return Ok(());
    }
    read_steps_if(run, Journal::is_unread).await
}

/// Adds the record's steps to the journal, if that is still needed once earlier reads and writes have ended.
pub(in crate::run) async fn read_steps_if(run: &RunContext, is_needed: fn(&Journal) -> bool) -> Result<(), Failure> {
    let _steps_lock = run.steps_lock.lock().await;
    if !is_needed(&run.journal()) {
        return Ok(());
    }
    Failure::unless_applied(read_steps(run).await)
}

/// Writes the journal to the record, if that is still needed once earlier reads and writes have ended.
///
/// A lost record is reclaimed if possible, and a failed write is retried for at most the store timeout.
pub(in crate::run) async fn save_steps(
    run: &RunContext,
    is_needed: impl FnOnce(&Journal) -> bool,
) -> Result<(), Failure> {
    let _steps_lock = run.steps_lock.lock().await;
    if !is_needed(&run.journal()) {
        return Ok(());
    }

    let started_at = Instant::now();
    let mut has_reclaimed = false;
    while run.is_running() {
        match write_steps(run).await {
            Ok(Fenced::Applied) => return Ok(()),
            Ok(Fenced::Lost) if has_reclaimed => break,
            Ok(Fenced::Lost) => match reclaim_while_running(run, None).await.map_err(Failure::Store)? {
                Reclaimed::Ours => has_reclaimed = true,
                Reclaimed::OtherRunActive | Reclaimed::Impossible => break,
            },
            // The list may be too large for the store, so try again without the largest unsaved result.
            Err(error) if error.is_rejected() => {
                let has_dropped_result = run.journal().drop_largest_result();
                if !has_dropped_result {
                    return Err(Failure::Store(error));
                }
            }
            Err(error) => {
                if started_at.elapsed() >= run.engine.policy.store_timeout {
                    return Err(Failure::Store(error));
                }
                sleep(FIRST_RETRY_DELAY).await;
            }
        }
    }
    Err(Failure::Lost)
}

/// Tries once to save the steps of an interrupted run whose record has had another owner.
///
/// The final write of such a run carries no step list, because that list could erase the other run's steps.
pub(in crate::run) async fn save_steps_after_other_owner(run: &RunContext) {
    let had_other_owner = run.state().ownership.had_other_owner();
    if had_other_owner && run.journal().has_unsaved() {
        let _ = write_steps(run).await;
    }
}

/// Returns the failure of a call that cannot continue, because a write that has timed out may still replace the list.
pub(in crate::run) fn unconfirmed_write() -> Failure {
    Failure::Store(StoreError::unavailable("an earlier write of the steps has timed out"))
}

/// Adds the record's steps and receipts to the journal, if the record still has this run's fencing token.
async fn read_steps(run: &RunContext) -> Result<Fenced, StoreError> {
    let record = run.engine.look_up(&run.id).await?;
    let Some(record) = record.filter(|record| record.token == run.token()) else { return Ok(Fenced::Lost) };
    let steps = decode_step_list(&record)?;
    let Some(receipts) = run.engine.receipts(&run.id, record.token).await? else { return Ok(Fenced::Lost) };

    let has_work = !receipts.is_empty() || steps.as_ref().is_some_and(|steps| !steps.is_empty());
    if has_work {
        run.engine.usage.require_scan();
    }

    let policy = &run.engine.policy;
    let recovery_name = recovery_name_to_keep(policy, &record, &receipts);
    let receipts = receipts.iter().map(decode).collect::<Result<_, _>>()?;
    run.state().read_last_calls(record.steps.as_ref());

    let mut journal = run.journal();
    journal.merge_record(steps, receipts);
    if let Some(name) = &recovery_name {
        journal.assign_to_recovery(name);
    }
    if policy.is_left_to_recovery(record.steps.as_ref()) {
        journal.block_retries();
    }
    Ok(Fenced::Applied)
}

/// Returns the steps in a record's list, or `None` if the record has no list, or one with only an end mark.
fn decode_step_list(record: &Record) -> Result<Option<Vec<StoredStep>>, StoreError> {
    let Some(step_list) = &record.steps else { return Ok(None) };
    let steps = decode(step_list)?;

    // A mark must not count as progress, after which a `recommended` layer would not store a 500.
    if steps.is_empty() && EndMark::is_in(step_list) {
        return Ok(None);
    }
    Ok(Some(steps))
}

/// Returns the name of the recovery function to which earlier attempts have assigned the record.
///
/// The record keeps that name even if this attempt does not reach the function's decision.
fn recovery_name_to_keep(policy: &Policy, record: &Record, receipts: &[StoredResponse]) -> Option<Arc<str>> {
    let mut names = record.steps.iter().chain(receipts).filter_map(Owner::of).map(|owner| owner.name);
    // Up to version 0.2.0, the name could come from an inner layer, whose functions this policy does not know.
    names.find(|name| record.steps.as_ref().is_some_and(is_stacked) || policy.has_recover_from(name))
}

/// Writes the journal to the record once.
async fn write_steps(run: &RunContext) -> Result<Fenced, StoreError> {
    let claim = run.claim();
    let had_other_owner = run.state().ownership.had_other_owner();
    scan_marks::count_marked_run(run);

    let written = if had_other_owner && read_steps(run).await? == Fenced::Lost {
        Fenced::Lost
    } else {
        send_step_list(run, &claim).await?
    };
    if written == Fenced::Lost {
        run.state().ownership.note_write_lost();
    }
    Ok(written)
}

/// Sends a renewal with the current step list, and tells the journal whether that list has arrived.
async fn send_step_list(run: &RunContext, claim: &Claim) -> Result<Fenced, StoreError> {
    let (step_list, snapshot) = {
        let mut journal = run.journal();
        let has_calls = journal.has_calls();
        (journal.encode(has_calls), journal.snapshot())
    };

    let engine = &run.engine;
    let write = engine.store.renew(&run.id, claim.token, claim.lease, step_list.as_ref());
    let sent_at = Instant::now();
    let written = engine.with_timeout("renew", write).await;

    match &written {
        Ok(Fenced::Applied) => {
            run.state().ownership.note_renewed(sent_at);
            if step_list.is_some() {
                run.journal().note_saved(&snapshot);
            }
        }
        // Unless the store has rejected the list, it may still arrive.
        Err(error) if step_list.is_some() && !error.is_rejected() => {
            let has_timed_out = sent_at.elapsed() >= engine.policy.store_timeout;
            run.journal().note_failed_write(&snapshot, has_timed_out);
        }
        Ok(Fenced::Lost) | Err(_) => {}
    }
    written
}
