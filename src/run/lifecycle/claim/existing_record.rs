//! What a request does when its claim finds that the idempotency key already has a record.
//!
//! The record alone can mislead. It may look like that of a different request, although only the way to compute the
//! request's hash (its *fingerprint*) has changed. Or it may look *abandoned* because its lease has expired, although
//! its owner is still running in this process. This module corrects both before the request's fate is decided.
//!
//! If the record really is abandoned, the request may *take it over* with its next claim. So this module also remembers
//! what the interrupted run has left. That may be *steps*, which are its recorded calls to other services, or
//! *receipts*, which are rows that prove that one of its database transactions has committed.

use std::time::Duration;

use super::{ClaimOutcome, PendingClaim, Recognize, whole_secs};
use crate::{
    observe::Event,
    reject::Rejection,
    run::{
        rules::admission::{Block, Conflict, Reply},
        state::context::{EarlierSteps, Takeover},
    },
    store::{Record, State, Token, lifetime::Kept, steps::is_stacked},
};

/// When a blocked retry should come back if the interrupted run may still be alive. A run that cannot reach the store
/// tries to save its response at least this often, so keep this in line with `repeats::MAX_RETRY_DELAY`.
const SILENT_RUN_RETRY_DELAY: Duration = Duration::from_secs(5);

impl PendingClaim {
    /// Corrects an existing record with what this process knows, and remembers what later claims need to know about it.
    pub(super) fn reconcile_and_remember(&mut self, mut record: Record, recognize: &dyn Recognize) -> Record {
        self.reconcile_fingerprints(&mut record, recognize);
        // A selector is a header, such as `X-Tenant-Id`, that a retry has to repeat. The fencing tokens hold hashes of
        // them. If only a selector differs, the front end can report which one.
        self.changed_selector = None;
        if record.fingerprint == self.claim.fingerprint {
            self.changed_selector = self.claim.token.selector_difference(record.token);
        }

        self.set_in_flight_if_owned_locally(&mut record);
        match record.state {
            State::InFlight { lease_left } => self.retry_after_secs = whole_secs(lease_left),
            State::Abandoned { since } => self.remember_for_takeover(&record, since),
            State::Completed(_) => {}
        }
        record
    }

    /// Makes the fingerprints of the claim and the record equal if both are for the same work.
    fn reconcile_fingerprints(&mut self, record: &mut Record, recognize: &dyn Recognize) {
        if record.fingerprint == self.claim.fingerprint {
            return;
        }
        let Some(agreed) = recognize(&self.id, record, self.claim.fingerprint) else { return };
        record.fingerprint = agreed;
        self.claim.fingerprint = agreed;

        // Some bits of a fencing token say what its fingerprint covers. If the record is deleted, this claim creates
        // the next one with the agreed fingerprint, so it needs the bits that belong to that fingerprint.
        self.claim.token = self.claim.token.succeeding(record.token);

        // The selectors are hashed with the fingerprint's secret key, which may be another one now.
        if let Some(selectors) = self.selectors.take() {
            self.mark_selectors(*selectors);
        }
    }

    /// Treats an abandoned record as in flight if this process is still running its key.
    ///
    /// That happens if a renewal has failed, or if a retry took the record over and ran nothing. A takeover would start
    /// a second run beside the live one.
    fn set_in_flight_if_owned_locally(&self, record: &mut Record) {
        let is_abandoned = matches!(record.state, State::Abandoned { .. });
        if !is_abandoned || record.token == self.claim.token {
            return;
        }
        if let Some(owner) = self.coordinator.active_runs.local_owner(&self.id, record.token) {
            record.token = owner;
            record.state = State::InFlight { lease_left: self.coordinator.policy.lease };
        }
    }

    /// Remembers what a run has to know about the abandoned `record`, in case a later claim takes it over.
    fn remember_for_takeover(&mut self, record: &Record, abandoned_for: Duration) {
        let steps = match &record.steps {
            None => EarlierSteps::None,
            Some(_) if record.has_steps() => EarlierSteps::Present,
            Some(step_list) => EarlierSteps::OnlyMark(step_list.clone()),
        };
        self.takeover =
            Takeover { idle_secs: whole_secs(abandoned_for), is_cleared_by_operator: record.is_cleared(), steps };

        // For records of version 0.2.0 and earlier: there, an inner layer could add (*stack*) steps to the record of an
        // outer layer whose records simply expire. Such a record must not expire while its work is half done.
        let is_retry = !self.coordinator.role.is_recovery();
        if is_retry && record.steps.as_ref().is_some_and(is_stacked) {
            self.claim.lease.keep_at_least(Kept::UntilFinished);
        }
    }

    /// Rejects the retry of a run that may have had unrecorded side effects, unless that run has a receipt.
    ///
    /// For example, a handler without steps may have charged a card just before its process died. A receipt shows that
    /// the handler was written to be run again, so the retry may then take the record over.
    pub(super) async fn block_unless_committed(&mut self, token: Token, block: Block) -> ClaimOutcome {
        let receipts = match self.coordinator.receipts(&self.id, token).await {
            Ok(Some(receipts)) => receipts,
            Ok(None) => return ClaimOutcome::Conflict(Conflict::OwnerChanged),
            Err(error) => return ClaimOutcome::reply(Reply::after_failed_read(error)),
        };
        if !receipts.is_empty() {
            self.takeover.steps = EarlierSteps::Present;
            return ClaimOutcome::Conflict(Conflict::Abandoned(token));
        }

        if block == Block::MayBeAlive {
            self.mark_rejection_temporary(SILENT_RUN_RETRY_DELAY);
            // Warn now, because the client may give up before the block becomes final.
            self.coordinator.warnings.emit(&Event::RetryBlocked(&self.id));
        }
        ClaimOutcome::reply(Rejection::OutcomeUnknown.into())
    }
}
