//! When a recovery is due, and whether a retry has to leave the work to it.
//!
//! A handler charges a card, its process dies, and the client never retries. A background scan then finds the key's
//! *abandoned* record, and runs a *recovery*. Users can register two sorts of functions for that:
//!
//! * A `recover_from` function is the rest of the handler. It starts from a *decision*, which is a named value that the
//!   handler has saved, such as the order.
//! * A `recover` function may also undo the work, for example with a refund.
//!
//! The record's *step list* has the calls that were started, and names the function that is responsible as its
//! [`Owner`].

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use super::Policy;
use crate::{
    response::StoredResponse,
    store::{
        Record, RecordId, StoredStep,
        steps::{Flag, Owner, decode},
    },
};

/// The longest interval between two scans, unless the scan has slowed down because it is idle.
pub(in crate::run) const LONGEST_SCAN_PAUSE: Duration = Duration::from_secs(60);

/// The cap of the exponential backoff between the recoveries of one record.
const MAX_RECOVERY_PAUSE: Duration = Duration::from_secs(60 * 60);

/// How much jitter each further record in a backlog of recoveries adds.
const JITTER_PER_RECORD: Duration = Duration::from_secs(10);

/// Identifies one recovery function, and the records that it gets.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryKind {
    /// The hash by which a step list names this function.
    pub(in crate::run) name: Arc<str>,
    /// The decision from which a `recover_from` function starts. `None` stands for the `recover` function, which gets
    /// all records that have no other function.
    pub(crate) decision: Option<Arc<str>>,
    /// Returns whether the function can read this JSON of the decision.
    pub(in crate::run) reads: fn(&str) -> bool,
}

impl Policy {
    /// Returns the `recover_from` function for this decision, or for `None` the `recover` function.
    pub(in crate::run) fn kind(&self, decision: Option<&str>) -> Option<&RecoveryKind> {
        self.recoveries.iter().find(|kind| kind.decision.as_deref() == decision)
    }

    /// Returns whether the recovery function with this name is one of this policy's `recover_from` functions.
    pub(in crate::run) fn has_recover_from(&self, name: &str) -> bool {
        self.recoveries.iter().any(|kind| kind.decision.is_some() && *kind.name == *name)
    }

    /// Returns whether the `other` policy has each recovery function of this one.
    pub(crate) fn is_recovered_by(&self, other: &Self) -> bool {
        self.recoveries.iter().all(|own| other.recoveries.iter().any(|kind| kind.name == own.name))
    }

    /// Returns how long a record stays abandoned before its recovery is due.
    ///
    /// The delay starts at `recover_after`, and doubles with each failed recovery. It depends only on the record, so
    /// all instances agree.
    pub(in crate::run) fn recovery_pause(&self, record: &Record) -> Duration {
        // An operator has asked for the work to continue.
        if record.is_resumed() {
            return Duration::ZERO;
        }
        // The record's token counts the recoveries so far. That count stops at 15, so the shift cannot overflow.
        let backoff = self.recover_after.saturating_mul(1 << record.token.recoveries());
        backoff.min(MAX_RECOVERY_PAUSE).max(self.recover_after)
    }

    /// Returns the [recovery delay](Self::recovery_pause) with jitter, so that a `backlog` of that many records does
    /// not become due at once.
    ///
    /// The jitter only ever shortens the delay, because clients are told its end in `Retry-After`. It comes from a hash
    /// of the key and the attempt, so all instances agree.
    pub(in crate::run) fn jittered_pause(&self, id: &RecordId, record: &Record, backlog: usize) -> Duration {
        let pause = self.recovery_pause(record);
        let other_records = u32::try_from(backlog.saturating_sub(1)).unwrap_or(u32::MAX);

        // The delay loses at most a quarter, and never falls below `recover_after`.
        let above_minimum = pause.saturating_sub(self.recover_after);
        let max_jitter = (pause / 4).min(above_minimum).min(JITTER_PER_RECORD * other_records);

        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((id, record.attempt)) as u32;
        let fraction = f64::from(hash) / f64::from(u32::MAX);
        pause.saturating_sub(max_jitter.mul_f64(fraction))
    }

    /// Returns whether retries must leave the record with this step list to its recovery.
    ///
    /// That is so once a recovery has left the handler's path. It may have started a refund, and the handler would then
    /// book a refunded order. The recovery sets `Owner::is_recovering` to say so.
    pub(in crate::run) fn is_left_to_recovery(&self, step_list: Option<&StoredResponse>) -> bool {
        let Some(step_list) = step_list else { return false };
        let Some(owner) = Owner::of(step_list) else { return false };
        if !owner.is_recovering {
            return false;
        }
        if !self.has_recover_from(&owner.name) {
            return true;
        }

        // For a `recover_from` function, the mark alone is not enough. Version 0.1.4 of this crate set it whenever such
        // a function started a step, and its records may still exist. The function has really left the handler's path
        // only if it has skipped a step with an unknown outcome.
        let is_skipped = |step: &StoredStep| step.is_in_doubt() && step.flags.has(Flag::Tolerated);
        decode(step_list).is_ok_and(|steps| steps.iter().any(is_skipped))
    }

    /// Returns whether a recovery can finish the record with this step list, although `OnAbandoned::Refuse` blocks its
    /// retries.
    pub(in crate::run::rules) fn is_recovered_anyway(&self, step_list: Option<&StoredResponse>) -> bool {
        let Some(step_list) = step_list else { return false };
        let Some(owner) = Owner::of(step_list) else { return false };
        let Ok(steps) = decode(step_list) else { return false };
        if !steps.iter().any(StoredStep::needs_recovery) {
            return false;
        }

        // `Refuse` forbids repeating a step with an unknown outcome. That also binds a `recover_from` function, but not
        // the `recover` function, which is the one without a decision.
        let has_step_in_doubt = steps.iter().any(StoredStep::is_in_doubt);
        let can_continue = |kind: &RecoveryKind| kind.decision.is_none() || !has_step_in_doubt;
        self.recoveries.iter().any(|kind| kind.name == owner.name && can_continue(kind))
    }
}
