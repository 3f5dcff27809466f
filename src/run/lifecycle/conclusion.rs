//! Gathers the facts that decide whether the response of a finished handler may be stored.
//!
//! A handler asks to store "402 declined". But its call to the payment gateway has timed out, so the card may have been
//! charged. A stored response is final, so the charge would never be booked. What the handler asks for, its
//! [`WorkReport`], is therefore checked against what has really happened, the [`RunFacts`].
//!
//! The pure function [`choose_conclusion`] in `run::rules` makes that decision. [`conclude`] collects the facts for it,
//! and applies the result to the state of the *run*, which is this execution of the handler. It holds the run's lock
//! throughout, so that no further call can start in between.
//!
//! * A *step* is a recorded call to another service, and the *journal* lists the steps of all attempts. A step is
//!   *unresolved* if it has no result, or if an earlier attempt started it and this one has not come back to it.
//! * In *resumable* mode, all side effects are in the journal. In *plain* mode, any code may have had one.
//! * A run ends in one of three ways: it *completes* its record with the response, *releases* (deletes) it because
//!   nothing has happened, or *abandons* it to the next attempt.

use super::step_warnings::StepAudit;
use crate::{
    observe,
    run::{
        journal::Journal,
        rules::{
            clock,
            final_write::{
                Conclusion, Effects, EndsWith, FinalWrite, ModeFacts, ReleaseLoss, ResponseKind, Restriction, RunFacts,
                StepHistory, WorkReport, choose_conclusion,
            },
            mode::Mode,
        },
        state::context::{RunContext, RunState},
    },
};

/// The facts that may take a store call, and that a run therefore finds out before it locks its state.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::run) struct StoreFacts {
    /// Whether the run's transaction may have uncommitted writes.
    pub(super) has_pending_writes: bool,
    /// Whether another run may have started steps that this run was unable to read.
    pub(super) may_have_unseen_steps: bool,
}

/// Decides how a run ends. Unless the run stores a response, no step can start afterwards.
pub(in crate::run) fn conclude(run: &RunContext, mut report: WorkReport, store_facts: StoreFacts) -> Conclusion {
    let response_kind = report.response_kind;
    let is_streaming = report.is_streaming;
    let transaction_effects = transaction_effects(run);

    let mut state = run.state();
    if let Some(journal) = state.journal_mut() {
        close_nested_runs(journal, response_kind);
    }
    // An inner idempotency layer has rejected the request, so no handler has run. The report may not say so, because
    // middleware between the two layers can replace the response.
    if state.work.is_rejected_by_inner_layer() {
        report = WorkReport { is_streaming, ..WorkReport::nothing_done() };
    }

    let journal = state.journal();
    let ends_with = if report.stores_error() { EndsWith::Error } else { EndsWith::Success };
    let unresolved = journal.and_then(|journal| journal.restriction(ends_with));
    // `Effects` is ordered from harmless to worst, so `max` picks the worse one.
    let facts = RunFacts {
        mode: mode_facts(run, &state),
        effects: step_effects(&state).max(transaction_effects),
        restriction: unresolved
            .map_or(Restriction::None, |(restriction, _)| relax_for_stream(restriction, run, &report)),
        history: step_history(run, journal),
        has_pending_writes: store_facts.has_pending_writes,
        may_have_unseen_steps: store_facts.may_have_unseen_steps,
    };
    let audit = StepAudit::new(&report, facts, unresolved.map(|(_, step)| step));
    let conclusion = choose_conclusion(report, facts);

    let warnings = journal.map(|journal| audit.warnings(&conclusion, journal)).unwrap_or_default();
    if matches!(conclusion.final_write, FinalWrite::Abandon)
        && let Some(step) = journal.and_then(Journal::unresolved_step)
    {
        observe::left_unresolved(step.name());
    }

    state.ownership.enter_stage_for(&conclusion.final_write);
    // While a response body is streaming, the work goes on. This function is called again when the body has ended.
    let keeps_streaming = is_streaming && conclusion.final_write.stores_response();
    if !keeps_streaming {
        state.work.set_ended(response_kind, &conclusion.final_write);
    }

    // Logging calls the user's `tracing` subscriber, which must not run under the lock.
    drop(state);
    for warning in &warnings {
        run.engine.warnings.emit(&warning.event(&run.id));
    }
    conclusion
}

/// Tells the journal what the work's response means for its nested runs, which are the `Once` calls inside the work.
///
/// A final error of the work confirms that their errors are final too. And a nested run in a spawned task may still
/// start after the work has ended, which the journal has to allow for if a retry follows.
fn close_nested_runs(journal: &mut Journal, response_kind: ResponseKind) {
    if matches!(response_kind, ResponseKind::NonRetryableError | ResponseKind::ExplicitError) {
        journal.accept_nested_errors();
    }
    if journal.has_spawned_runs() {
        let is_retried = !response_kind.looks_final();
        journal.expect_spawned_runs(is_retried, clock::now());
    }
}

fn mode_facts(run: &RunContext, state: &RunState) -> ModeFacts {
    match run.engine.mode() {
        Mode::Plain => ModeFacts::Plain(release_loss(run, state)),
        Mode::Resumable => ModeFacts::Resumable {
            abandoning_blocks_key: run.engine.policy.retries.needs_settling(),
            has_late_call: run.tasks.as_ref().is_some_and(|tasks| tasks.has_late_call()),
        },
    }
}

/// Returns what a retry would lose if this plain run deleted its record.
fn release_loss(run: &RunContext, state: &RunState) -> ReleaseLoss {
    if !run.attempt.is_first() {
        return ReleaseLoss::EarlierRuns;
    }

    // The idempotency key that a step sends to its service derives from the record's hash of the request. On an
    // encrypted store, that hash depends on a secret that may be rotated. Without the record, a retry could then send
    // another key for the same charge.
    let is_fingerprint_keyed = state.ownership.claim().fingerprint.key_number().is_some();
    if is_fingerprint_keyed && state.journal().is_some_and(Journal::has_unresolved_step) {
        ReleaseLoss::StepKey
    } else {
        ReleaseLoss::Nothing
    }
}

/// Returns whether the run's database transaction, if it has one, has failed or was used where that is not allowed.
fn transaction_effects(run: &RunContext) -> Effects {
    match &run.monitor {
        Some(monitor) if monitor.is_misused() => Effects::Misused,
        Some(monitor) if monitor.has_failed() => Effects::Failed,
        Some(_) | None => Effects::None,
    }
}

/// Returns the side effects of the run's steps. If another run has owned the record in the meantime, this assumes at
/// least one finished side effect.
fn step_effects(state: &RunState) -> Effects {
    let own_effects = state.journal().map_or(Effects::None, Journal::effects);
    if state.ownership.had_other_owner() { own_effects.max(Effects::Finished) } else { own_effects }
}

/// Lets resumable work begin to stream despite an unresolved step, because the rest of the stream may still resolve it.
///
/// `Restriction` is ordered from weakest to strongest, so `min` lowers `BlocksAll` and leaves the others as they are.
fn relax_for_stream(restriction: Restriction, run: &RunContext, report: &WorkReport) -> Restriction {
    if report.is_streaming && run.engine.mode() == Mode::Resumable {
        restriction.min(Restriction::BlocksCommits)
    } else {
        restriction
    }
}

/// Compares what the work has really done with what its record suggests.
///
/// The two can differ, because a step is recorded before its call is sent. If this process died now, the background
/// recovery would see only the record.
fn step_history(run: &RunContext, journal: Option<&Journal>) -> StepHistory {
    let record_looks_half_done = journal.is_some_and(Journal::looks_half_done);
    match (run.is_half_done(journal), record_looks_half_done) {
        (false, false) => StepHistory::Empty,
        (false, true) => StepHistory::IntentOnly,
        // This is a later attempt that has not read the earlier steps, and so has to assume that they had side effects.
        (true, false) => StepHistory::Unread,
        (true, true) if journal.is_some_and(Journal::has_unsaved_choice) => StepHistory::HalfDoneWithUnsavedChoice,
        (true, true) => StepHistory::HalfDone,
    }
}
