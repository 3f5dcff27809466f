//! Makes sure that a SQL store has marked a record for the search before its work can take effect.
//!
//! A mark changes an index. So PostgreSQL leaves it out of a claim that will probably get a response and nothing else,
//! and sets it with the first renewal. A step is announced by a renewal, but a receipt is not. So a receipt that follows
//! no step sends one, and the next claims are marked from the start, so that their receipts need not.

use std::{
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::timeout;

use super::{engine::Engine, ownership::Ownership, policy::Policy};
use crate::{
    fingerprint::Fingerprint,
    store::{Claim, Lease, Token},
};

/// How many claims are marked after a receipt that has followed no step.
const MARKED_CLAIMS: u32 = 256;

/// A receipt waits no longer for its mark, because on SQLite the application may hold the lock that the renewal needs.
const LONGEST_WAIT: Duration = Duration::from_millis(250);

/// What the claims under one policy have in common. It is computed once, because each request needs it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClaimTerms {
    lease: Lease,
    retention: Option<NonZeroU32>,
}

impl ClaimTerms {
    pub(super) fn of(policy: &Policy) -> Self {
        let seconds = policy.retention.as_secs().try_into().unwrap_or(u32::MAX);
        Self { lease: policy.lease(), retention: NonZeroU32::new(seconds) }
    }

    /// Returns the next claim of this engine.
    pub(super) fn claim(&self, engine: &Engine, fingerprint: Fingerprint) -> Claim {
        let is_marked = engine.claims_to_mark.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        let likely_retention = self.retention.filter(|_| !is_marked);
        Claim { likely_retention, ..Claim::new(Token::random(), fingerprint, self.lease) }
    }
}

impl Ownership {
    /// Precedes a receipt. If it fails, the search finds the record all the same, only later.
    pub(super) async fn mark_for_search(self: &Arc<Self>) {
        // A takeover has marked the record, and so has a write of the steps.
        if !self.engine.policy.mode.tracks_half_done() || self.attempt > 1 || self.journal().is_in_record() {
            return;
        }
        self.engine.claims_to_mark.store(MARKED_CLAIMS, Relaxed);
        if self.state().claim.likely_retention.is_some() {
            let _ = timeout(LONGEST_WAIT, tokio::spawn(Arc::clone(self).mark())).await;
        }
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
