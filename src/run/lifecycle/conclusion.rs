//! Collects the facts about a run whose work has ended, and moves the run to its last stage.
//!
//! `end` calls [`conclude`] just before the [final write](../../../ARCHITECTURE.md#the-map). The decision itself is the
//! pure function [`choose_conclusion`]. This module feeds it from the run's state, and applies its result to that state
//! under the same hold of the lock, so that no step can start in between.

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
    // No handler has run, but middleware between the layers may have dropped the `Outcome` that says so.
    if state.work.is_rejected_by_inner_layer() {
        report = WorkReport { is_streaming, ..WorkReport::nothing_done() };
    }

    let journal = state.journal();
    let ends_with = if report.stores_error() { EndsWith::Error } else { EndsWith::Success };
    let unresolved = journal.and_then(|journal| journal.restriction(ends_with));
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

    state.ownership.prepare_for(&conclusion.final_write);
    // The work of a stream goes on, and only ends with the second report.
    let keeps_streaming = is_streaming && conclusion.final_write.stores_response();
    if !keeps_streaming {
        state.work.note_end(response_kind, &conclusion.final_write);
    }

    // A subscriber is the user's code, which must not run under the lock.
    drop(state);
    for warning in &warnings {
        run.engine.warnings.emit(&warning.event(&run.id));
    }
    conclusion
}

/// Tells the journal what the work's response means for its nested runs.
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

fn release_loss(run: &RunContext, state: &RunState) -> ReleaseLoss {
    if !run.attempt.is_first() {
        return ReleaseLoss::EarlierRuns;
    }

    let is_fingerprint_keyed = state.ownership.claim().fingerprint.key_number().is_some();
    if is_fingerprint_keyed && state.journal().is_some_and(Journal::has_unresolved_step) {
        ReleaseLoss::StepKey
    } else {
        ReleaseLoss::Nothing
    }
}

fn transaction_effects(run: &RunContext) -> Effects {
    match &run.monitor {
        Some(monitor) if monitor.is_misused() => Effects::Misused,
        Some(monitor) if monitor.has_failed() => Effects::Failed,
        Some(_) | None => Effects::None,
    }
}

/// Returns the side effects of the run's steps, and of any other run that has owned the record in the meantime.
fn step_effects(state: &RunState) -> Effects {
    let own_effects = state.journal().map_or(Effects::None, Journal::effects);
    if state.ownership.had_other_owner() { own_effects.max(Effects::Finished) } else { own_effects }
}

/// Lets resumable work begin to stream despite an unresolved step, because the rest of the stream may still replay it.
fn relax_for_stream(restriction: Restriction, run: &RunContext, report: &WorkReport) -> Restriction {
    if report.is_streaming && run.engine.mode() == Mode::Resumable {
        restriction.min(Restriction::BlocksCommits)
    } else {
        restriction
    }
}

/// Compares what the work has really done with what the recovery scan would conclude from its record.
fn step_history(run: &RunContext, journal: Option<&Journal>) -> StepHistory {
    let record_looks_half_done = journal.is_some_and(Journal::looks_half_done);
    match (run.is_half_done(journal), record_looks_half_done) {
        (false, false) => StepHistory::Empty,
        (false, true) => StepHistory::IntentOnly,
        // The record shows each side effect that the journal knows of, so this work is only assumed to have one.
        (true, false) => StepHistory::Unread,
        (true, true) if journal.is_some_and(Journal::has_unsaved_choice) => StepHistory::HalfDoneWithUnsavedChoice,
        (true, true) => StepHistory::HalfDone,
    }
}
