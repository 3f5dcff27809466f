//! Saves a handler's progress in the store, and loads it again for a retry.
//!
//! A handler charges a card, and its process dies. The retry must reuse that charge instead of making another. So each
//! such call, a *step*, is saved with its result. A *run*, one execution of the handler, has the steps in memory as its
//! *journal*. The record of the idempotency key has them as its *step list*. Results of the handler's database
//! transactions are stored beside the record as *receipts*, and are loaded together with the list.
//!
//! A write replaces the whole list, which leads to three rules:
//!
//! * While its handler is running, a run reads or writes one list at a time, under its `steps_lock`.
//! * If another run has owned the record in the meantime, this run reads the list before it writes. Otherwise it would
//!   erase the other run's finished steps.
//! * A write that has failed may still arrive and replace a newer list, so the journal remembers such failures.
//!
//! The list is sent with a renewal of the run's lease, so each write extends that lease too.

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

/// Adds the record's steps to the journal. `is_needed` is asked after the wait for earlier reads and writes, because
/// one of those may have done the job.
pub(in crate::run) async fn read_steps_if(run: &RunContext, is_needed: fn(&Journal) -> bool) -> Result<(), Failure> {
    let _steps_lock = run.steps_lock.lock().await;
    if !is_needed(&run.journal()) {
        return Ok(());
    }
    Failure::unless_applied(read_steps(run).await)
}

/// Writes the journal to the record. `is_needed` is asked after the wait for earlier reads and writes, because one of
/// those may have done the job.
///
/// If the record is no longer this run's, this tries once to get it back. A failed write is retried for at most the
/// store timeout.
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
    // This layer evidently has work that can be left half done, so the background scan for it must stay alert.
    if has_work {
        run.engine.usage.require_scan();
    }

    // The next write replaces the list, so the journal has to carry over the list's other contents too: which attempt
    // has last called each step, which recovery function finishes the work, and whether only that function may.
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

/// Returns the steps in a record's list, or `None` if the record has no list, or an empty one with an [`EndMark`].
fn decode_step_list(record: &Record) -> Result<Option<Vec<StoredStep>>, StoreError> {
    let Some(step_list) = &record.steps else { return Ok(None) };
    let steps = decode(step_list)?;

    // A run without steps may write an empty list just to say how it has ended. If that counted as progress, a
    // `recommended` layer would take the work for half done, and would refuse to store its 500.
    if steps.is_empty() && EndMark::is_in(step_list) {
        return Ok(None);
    }
    Ok(Some(steps))
}

/// Returns the name of the recovery function that earlier attempts have chosen to finish this work after a crash.
///
/// A `recover_from` function is chosen when the handler reaches a certain `decide` call. The record has to keep the
/// name even if this attempt fails before that call.
fn recovery_name_to_keep(policy: &Policy, record: &Record, receipts: &[StoredResponse]) -> Option<Arc<str>> {
    let mut names = record.steps.iter().chain(receipts).filter_map(Owner::of).map(|owner| owner.name);
    // A name that this layer does not know is dropped, except in a *stacked* list. Versions up to 0.2.0 wrote those for
    // an inner layer, which has functions of its own.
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
        run.state().ownership.set_lease_unknown_unless_taken_over();
    }
    Ok(written)
}

/// Sends a renewal with the current step list, and tells the journal whether that list has arrived.
async fn send_step_list(run: &RunContext, claim: &Claim) -> Result<Fenced, StoreError> {
    // The journal may change while the write is on its way. The snapshot says which results this write contains.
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
            run.state().ownership.set_lease_renewed(sent_at);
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
