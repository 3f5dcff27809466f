//! Detects and reports *stuck* keys: crashed requests that no recovery can finish.
//!
//! A handler crashes during a *step*, a call to another service such as a charge. Normally a *recovery*, a call of a
//! function that the user has registered, repeats the step and finishes the request. An [`Obstacle`] prevents that:
//!
//! | reason | situation |
//! | --- | --- |
//! | `NoRecovery` | No function is responsible for the request. |
//! | `StepTooOld` | The gateway may have forgotten the first call, so a repeat could charge twice. |
//! | `Blocked` | The user has forbidden repeats, with `OnAbandoned::Refuse` or in the `ask` callback. |
//! | `WrongResult` | An operator has entered (*settled*) the step's result, but with the wrong type. |
//!
//! There are two kinds of functions. A `recover_from` function continues the handler, so it is expected to repeat the
//! step. A `recover` function may do something else, such as a refund.
//!
//! The background scan passes each obstacle to [`report`]. That logs the key, and writes the reason to the record as
//! its *stuck mark*, which `idempotency list` shows. The mark is encoded in the record's lifetime, so the next attempt
//! removes it by setting a new lifetime.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    abandoned::AbandonedRecord,
    finding::{Finding, StuckMark, StuckWarning},
    reporter::REMINDER_INTERVAL,
};
use crate::{
    observe::Event,
    run::{
        rules::{
            clock,
            policy::{Policy, Retries},
        },
        state::engine::Engine,
    },
    store::{
        Fenced, StoredStep,
        lifetime::{Kept, Stuck},
        steps::Flag,
    },
};

/// After this time without a retry of a [nested job](awaits_outer_work), the request around it counts as having
/// stopped. This is twice the longest delay between two recoveries of that request.
const OUTER_WORK_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);

/// What keeps a recovery from finishing a record.
pub(super) struct Obstacle<'a> {
    reason: Stuck,
    /// The name of the step that is in the way, if the reason concerns one step.
    step: Option<&'a str>,
    /// Whether a recovery has already failed at that step, so that no further recovery starts.
    ///
    /// Until then the obstacle is only a prediction, because the recovery function may skip the step.
    pub(super) is_confirmed: bool,
}

impl<'a> Obstacle<'a> {
    /// Creates an obstacle that concerns the whole record.
    pub(super) fn of_record(reason: Stuck) -> Self {
        Self { reason, step: None, is_confirmed: false }
    }

    /// Returns what keeps the recovery function with this name from finishing the record, if anything does.
    ///
    /// `policy` is that of the engine that has the function, and `mark` is the record's current stuck mark.
    pub(super) fn find(
        abandoned: &'a AbandonedRecord,
        policy: &Policy,
        function_name: &str,
        mark: Option<Stuck>,
    ) -> Option<Self> {
        let obstacles = abandoned.steps.iter().filter_map(|step| Self::of_step(step, abandoned, policy, function_name));

        // This takes the first confirmed obstacle, because that stops further recoveries, or else the first of all.
        if let Some(obstacle) = obstacles.min_by_key(|obstacle| !obstacle.is_confirmed) {
            return Some(obstacle);
        }

        // A recovery marks the record if the `ask` callback blocks it. That obstacle is never confirmed, because the
        // callback may give a different verdict next time.
        let is_blocked_by_callback = mark == Some(Stuck::Blocked) && matches!(policy.retries, Retries::Ask(_));
        is_blocked_by_callback.then_some(Self::of_record(Stuck::Blocked))
    }

    /// Returns the obstacle that this step is to the recovery function with this name, if it is one.
    fn of_step(
        step: &'a StoredStep,
        abandoned: &AbandonedRecord,
        policy: &Policy,
        function_name: &str,
    ) -> Option<Self> {
        // A recovery sets `Rejected` on the step that it could not get past. If an operator has resumed the request
        // since, perhaps after deploying a fix, it gets one more try.
        let is_confirmed = step.flags.has(Flag::Rejected) && !abandoned.record.is_resumed();
        let obstacle = |reason| Self { reason, step: Some(step.name()), is_confirmed };

        if is_confirmed && step.flags.has(Flag::Settled) {
            return Some(obstacle(Stuck::WrongResult));
        }

        // The other reasons forbid repeating a step, so they only concern one whose outcome is unknown. `Tolerated`
        // means that the handler has already continued without the step, so nothing has to repeat it.
        let needs_repeat = step.is_in_doubt() && !step.flags.has(Flag::Tolerated);
        if !needs_repeat {
            return None;
        }

        // `kind(None)` is the layer's only `recover` function. Any other name belongs to a `recover_from` function.
        let is_recover_from = policy.kind(None).is_none_or(|kind| *kind.name != *function_name);
        if is_recover_from && matches!(policy.retries, Retries::Refuse) {
            return Some(obstacle(Stuck::Blocked));
        }

        // A `recover` function need not call the step at all, so its age counts only after a recovery has tried.
        let may_be_called = is_recover_from || is_confirmed;
        if may_be_called && is_too_old_to_repeat(step, abandoned, policy) {
            return Some(obstacle(Stuck::StepTooOld));
        }
        None
    }
}

/// Returns whether the record is that of a `Once` job inside another request, which is still expected to finish it.
///
/// Such a *nested* job needs no recovery of its own, because each retry of the outer request calls it again.
pub(super) fn awaits_outer_work(abandoned: &AbandonedRecord, policy: &Policy) -> bool {
    let is_still_retried = abandoned.abandoned_for < policy.recover_after.saturating_add(OUTER_WORK_TIMEOUT);
    abandoned.record.token.is_nested()
        && is_still_retried
        && !abandoned.steps.iter().any(|step| stops_outer_work(step, abandoned, policy))
}

/// Returns whether no retry by the outer work can get past this step of a nested key.
fn stops_outer_work(step: &StoredStep, abandoned: &AbandonedRecord, policy: &Policy) -> bool {
    if step.is_in_doubt() && is_too_old_to_repeat(step, abandoned, policy) {
        return true;
    }
    // An attempt removes `Settled` when it reads the operator's result, and any attempt ends `is_resumed`. So one has
    // run, and has not been able to read the result.
    step.flags.has(Flag::Settled) && !abandoned.record.is_resumed()
}

/// Returns whether a step is older than the option `repeat_steps_for`.
///
/// A step may have no start time. But it began before its record was abandoned, so it is at least that old.
fn is_too_old_to_repeat(step: &StoredStep, abandoned: &AbandonedRecord, policy: &Policy) -> bool {
    abandoned.abandoned_for >= policy.repeat_steps_for
        || step.begun_at.is_some_and(|begun_at| begun_at <= clock::ago(policy.repeat_steps_for))
}

/// Logs a stuck key if a warning is due, and marks its record for `idempotency list`.
pub(super) async fn report(
    engine: &Engine,
    finding: &mut Finding,
    abandoned: &AbandonedRecord,
    obstacle: Obstacle<'_>,
) {
    let Obstacle { reason, step, .. } = obstacle;

    let is_warning_due = finding
        .last_stuck_warning
        .is_none_or(|warning| warning.reason != reason || warning.logged_at.elapsed() >= REMINDER_INTERVAL);
    if is_warning_due {
        finding.last_stuck_warning = Some(StuckWarning { reason, logged_at: Instant::now() });
        engine.warnings.emit(&Event::KeyStuck { id: &abandoned.id, reason: reason.name(), step });
    }

    // The mark replaces the record's lifetime, so it would keep a record forever that is meant to expire.
    let has_ttl = matches!(Kept::of(&finding.summary), Kept::For(_));
    // Instances with different options can find different reasons, and would overwrite each other's marks forever. So a
    // mark only replaces one that is lower in the order of `Stuck`, which is the order of the table above.
    let raises_mark = finding.stuck_mark(&abandoned.record).is_none_or(|mark| mark < reason);
    if has_ttl || !raises_mark {
        return;
    }

    let written = abandoned.set_lifetime(engine, Kept::Stuck(reason)).await;
    if let Ok(Some(Fenced::Applied)) = written {
        finding.written_mark = Some(StuckMark { token: abandoned.record.token, reason });
    }
}
