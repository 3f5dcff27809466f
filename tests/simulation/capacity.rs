//! Generates limits that are low enough for a history to exceed them.

use fastrand::Rng;
use tower_idempotency::StepError;

use super::ledger::Entries;

const TOO_MANY_STEPS: &str = "a call exceeds max_steps";
pub(super) const TOO_MANY_WAITERS: &str = "a duplicate exceeds max_waiters";
pub(super) const TOO_MANY_RUNS: &str = "a retry exceeds max_runs";
pub(super) const LIST_REJECTED: &str = "the store rejects a long list";
pub(super) const RESULT_DROPPED: &str = "a step finishes without its result";

/// What every test in memory has to see happen.
pub(super) const EVENTS: [&str; 5] = [TOO_MANY_STEPS, TOO_MANY_WAITERS, TOO_MANY_RUNS, LIST_REJECTED, RESULT_DROPPED];

/// The limits on steps and on their list are lifted when the faults stop, so they do not excuse an unfinished key.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capacity {
    pub(super) max_steps: Option<usize>,
    pub(super) max_waiters: Option<usize>,
    pub(super) max_runs: Option<usize>,
    /// The store rejects a step list of more bytes.
    pub(super) longest_list: Option<usize>,
}

impl Capacity {
    pub(super) fn generate(rng: &mut Rng) -> Self {
        let mut sometimes = |values| (rng.u8(..12) == 0).then(|| rng.usize(values));
        Self {
            max_steps: sometimes(1..=3),
            max_waiters: sometimes(1..=1),
            max_runs: sometimes(1..=1),
            longest_list: sometimes(100..=600),
        }
    }
}

impl Entries {
    /// Notes the limit that has made a call fail, if there is one.
    pub(super) fn note_exceeded_limit<E>(&mut self, error: &StepError<E>) {
        if matches!(error, StepError::TooMany(_)) {
            self.occurred.insert(TOO_MANY_STEPS.to_owned());
        }
        if matches!(error, StepError::Changed(why) | StepError::BadResult(why) if why.contains("too large")) {
            let has_reason = self.occurred.contains(LIST_REJECTED);
            self.require(has_reason, "a result is dropped only if the store rejects it");
            self.occurred.insert(RESULT_DROPPED.to_owned());
        }
    }
}
