//! What a layer's settings mean for its handlers' *steps*, which are named calls whose results are saved for retries.
//!
//! A *resumable* layer requires that all side effects of a handler are in steps, so that a retry can continue where a
//! crash has stopped it. Any other layer is *plain*.

use super::Policy;
use crate::run::rules::mode::{Mode, Role, SetUp};

/// The size limit for all step results of a run together, unless the response limit is higher.
const MIN_RESULTS_LIMIT: usize = 1024 * 1024;

impl Policy {
    /// Returns whether the layer is resumable, and so rejects calls that break the rules for resumable handlers.
    ///
    /// This differs from the [`Mode`] of a run. A `recover_from` function, which finishes a crashed handler's work,
    /// runs in resumable mode even under a plain layer. There it has to accept whatever the plain handler has done.
    pub(in crate::run) fn is_resumable(&self) -> bool {
        self.set_up == SetUp::Resumable
    }

    /// Returns whether a new request may start steps, or named transactions.
    ///
    /// Once a record has a step, a retry runs the handler again, to continue after that step. That would break a
    /// layer's promise to run a request at most once. So such a layer allows steps only if its user has accepted
    /// reruns, by adding a function that recovers interrupted work.
    pub(in crate::run) fn allows_steps(&self) -> bool {
        !self.retries.is_at_most_once() || !self.recoveries.is_empty()
    }

    /// Returns how many bytes the results of a run's steps may have together.
    pub(in crate::run) fn results_limit(&self) -> usize {
        self.response_limit.max(MIN_RESULTS_LIMIT)
    }

    /// Returns whether this layer is resumable, and would lose one of its guarantees inside the layer `outer`.
    ///
    /// If a route has two layers, the outer one owns the key, so its settings apply to the handler. `outer_role` says
    /// which code the outer layer is running.
    pub(in crate::run) fn is_weakened_by(&self, outer: &Self, outer_role: Role) -> bool {
        // No retry can find a run without a key, so there is nothing to guarantee.
        if !self.is_resumable() || outer_role == Role::Keyless {
            return false;
        }

        let is_outer_plain = outer_role.mode(outer.set_up) == Mode::Plain;
        // This layer wants an operator or a callback to check an interrupted run, and the outer layer does not.
        let reruns_blocked_keys = self.retries.needs_settling() && !outer.retries.needs_settling();
        // The outer layer would repeat a charge for longer than this layer considers safe.
        let repeats_older_steps = outer.repeat_steps_for > self.repeat_steps_for;
        is_outer_plain || reruns_blocked_keys || repeats_older_steps || !self.is_recovered_by(outer)
    }
}
