//! Stuck keys, which no recovery can finish: detecting, logging and marking them.

use std::time::Duration;

use tokio::time::Instant;

use super::findings::{Finding, REMINDER};
use crate::{
    observe::Event,
    run::{
        journal::Journal,
        rules::{
            clock,
            policy::{Policy, Retries},
        },
        state::engine::Engine,
    },
    store::{
        Fenced, Record, RecordId, StoreError, StoredStep, Token,
        lifetime::{Kept, Stuck},
        steps::{Flag, Owner},
    },
};

/// Twice the longest backoff of a recovery. Outer work that has not tried its nested key for this long has stopped.
const OUTER_PAUSE: Duration = Duration::from_secs(2 * 60 * 60);

/// What keeps a recovery from finishing a record.
pub(super) struct Obstacle<'a> {
    reason: Stuck,
    step: Option<&'a str>,
    /// Whether a recovery has failed at this step, so no further recovery starts. Only an actual call confirms the
    /// obstacle, because a function may skip the step.
    pub(super) is_confirmed: bool,
}

impl<'a> Obstacle<'a> {
    /// Returns the obstacle for a record's recovery function. The record has been abandoned for `since`.
    pub(super) fn of(
        policy: &Policy,
        owner: &Owner,
        (record, since): (&Record, Duration),
        journal: &'a Journal,
        mark: Option<Stuck>,
    ) -> Option<Self> {
        let is_recover_from = policy.kind(None).is_none_or(|kind| kind.name != owner.name);
        let of_step = |step: &'a StoredStep| {
            // Each command of an operator allows one more try, for example with a corrected function.
            let is_confirmed = step.flags.has(Flag::Rejected) && !record.is_resumed();
            let reason = match policy.retries {
                _ if is_confirmed && step.flags.has(Flag::Settled) => Stuck::WrongResult,
                _ if !step.is_in_doubt() || step.flags.has(Flag::Tolerated) => return None,
                Retries::Refuse if is_recover_from => Stuck::Blocked,
                // The function of `recover` need not call the step at all.
                _ if is_too_old(policy, step, since) && (is_recover_from || is_confirmed) => Stuck::StepTooOld,
                _ => return None,
            };
            Some(Self { reason, step: Some(step.name()), is_confirmed })
        };
        // Recoveries continue, because the callback may give a different verdict next time.
        let by_callback = mark.filter(|mark| *mark == Stuck::Blocked && matches!(policy.retries, Retries::Ask(_)));
        let of_steps = journal.stored_steps().filter_map(of_step).min_by_key(|obstacle| !obstacle.is_confirmed);
        of_steps.or(by_callback.map(Self::from))
    }
}

impl From<Stuck> for Obstacle<'_> {
    fn from(reason: Stuck) -> Self {
        Self { reason, step: None, is_confirmed: false }
    }
}

/// Returns whether this is a nested key that the work around it keeps trying, and can still finish.
pub(super) fn awaits_outer_work(policy: &Policy, record: &Record, since: Duration, journal: &Journal) -> bool {
    let is_obstacle = |step: &StoredStep| {
        step.is_in_doubt() && is_too_old(policy, step, since) || step.flags.has(Flag::Settled) && !record.is_resumed()
    };
    record.token.is_nested()
        && since < policy.recover_after.saturating_add(OUTER_PAUSE)
        && !journal.stored_steps().any(is_obstacle)
}

fn is_too_old(policy: &Policy, step: &StoredStep, abandoned_for: Duration) -> bool {
    abandoned_for >= policy.repeat_steps_for
        || step.begun_at.is_some_and(|at| at <= clock::ago(policy.repeat_steps_for))
}

/// Logs a stuck key, and marks its record for `idempotency list`.
pub(super) async fn report(
    engine: &Engine,
    finding: &mut Finding,
    (id, record): (&RecordId, &Record),
    obstacle: Option<Obstacle<'_>>,
) {
    let Some(Obstacle { reason, step, .. }) = obstacle else { return };
    if finding.logged.is_none_or(|(logged, at)| logged != reason || at.elapsed() >= REMINDER) {
        finding.logged = Some((reason, Instant::now()));
        engine.warnings.emit(&Event::KeyStuck { id, reason: reason.name(), step });
    }
    // Do not mark a record that its layer wants to expire, because the mark would keep it. Marks only increase, so
    // scans with different options converge on one reason.
    if !matches!(Kept::of(&finding.summary), Kept::For(_))
        && finding.mark(record) < Some(reason)
        && let Ok(Some(Fenced::Applied)) = keep(engine, id, record.token, Kept::Stuck(reason)).await
    {
        finding.marked = Some((record.token, reason));
    }
}

/// Changes how long an abandoned record is kept, and nothing else. Returns `None` if the store cannot do that.
pub(super) async fn keep(
    engine: &Engine,
    id: &RecordId,
    token: Token,
    kept: Kept,
) -> Result<Option<Fenced>, StoreError> {
    let Some(call) = engine.store.as_inspect().and_then(|store| store.keep_abandoned(id, token, kept.lifetime()))
    else {
        return Ok(None);
    };
    engine.with_timeout("renew", call).await.map(Some)
}
