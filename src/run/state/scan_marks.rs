//! Makes sure that a SQL store has marked a record for the recovery scan before its work can have a side effect.
//!
//! Setting a mark updates an index, and so does the completion that removes the mark. So PostgreSQL leaves the mark out
//! of a claim that will probably only be completed, and sets it with the first renewal. A step records its intent with
//! a renewal, but a receipt that follows no step has to send a renewal of its own.
//!
//! Both cost more than a claim that is marked from the start. So claims are marked while most runs reach a step, and
//! for a while after such a receipt.

use std::{
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::timeout;

use super::{context::RunContext, engine::Engine};
use crate::{
    fingerprint::Fingerprint,
    run::rules::policy::Policy,
    store::{Claim, Lease, Token},
};

/// Claims are marked while [`Engine::lead_of_marks`] is above this. A few steps in a row are chance.
const CLEAR_LEAD: u32 = 8;

/// The highest lead, which a receipt that follows no step gives at once. So at most 256 claims are marked in vain.
const HIGHEST_LEAD: u32 = CLEAR_LEAD + 256;

/// A receipt waits no longer for its mark, because on SQLite the application may hold the lock that the renewal needs.
const LONGEST_WAIT: Duration = Duration::from_millis(250);

/// What the claims under one policy have in common. It is computed once, because each request needs it.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct ClaimTerms {
    lease: Lease,
    retention: Option<NonZeroU32>,
}

impl ClaimTerms {
    pub(in crate::run) fn of(policy: &Policy) -> Self {
        let seconds = policy.retention.as_secs().try_into().unwrap_or(u32::MAX);
        Self { lease: policy.lease(), retention: NonZeroU32::new(seconds) }
    }

    /// Returns the next claim of this engine.
    pub(in crate::run) fn claim(&self, engine: &Engine, fingerprint: Fingerprint) -> Claim {
        let lead = engine.lead_of_marks.fetch_update(Relaxed, Relaxed, |lead| lead.checked_sub(1)).unwrap_or(0);
        let likely_retention = self.retention.filter(|_| lead <= CLEAR_LEAD);
        Claim { likely_retention, ..Claim::new(Token::random(), fingerprint, self.lease) }
    }
}

impl RunContext {
    /// Precedes a write of the steps. The first one counts twice, because its claim has counted against it.
    pub(super) fn count_for_marks(&self) {
        if self.lacks_mark() {
            let _ = self.engine.lead_of_marks.fetch_update(Relaxed, Relaxed, |lead| Some(HIGHEST_LEAD.min(lead + 2)));
        }
    }

    /// Precedes a receipt. If it fails, the search finds the record all the same, only later.
    pub(in crate::run) async fn mark_for_scan(self: &Arc<Self>) {
        if !self.lacks_mark() {
            return;
        }
        self.engine.lead_of_marks.store(HIGHEST_LEAD, Relaxed);
        if self.state().claim.likely_retention.is_some() {
            let _ = timeout(LONGEST_WAIT, tokio::spawn(Arc::clone(self).mark())).await;
        }
    }

    /// Returns whether only the claim can have marked the record. A takeover marks it, and so does a write of the steps.
    fn lacks_mark(&self) -> bool {
        self.engine.policy.mode.tracks_half_done() && self.attempt == 1 && !self.journal().is_in_record()
    }

    /// Runs in a task, so that the last write of the run can wait for it.
    async fn mark(self: Arc<Self>) {
        let _renewing = self.renewing.lock().await;
        let Claim { token, lease, likely_retention, .. } = self.claim();
        if likely_retention.is_some() && self.is_running() {
            let _ = self.engine.with_timeout("renew", self.engine.store.renew(&self.id, token, lease, None)).await;
            self.state().claim.likely_retention = None;
        }
    }
}
