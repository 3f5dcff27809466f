//! One record of the memory store: who owns an idempotency key, and the response once there is one.
//!
//! A request owns its record for a limited time, the *lease*, and renews that lease while its handler runs. An
//! [`Entry`] has no field for its state, because the state follows from its content and the clock:
//!
//! | state | condition |
//! | --- | --- |
//! | expired, which counts as absent | `expires_at` has passed |
//! | completed | the content has a response |
//! | in flight | no response, and `lease_until` has not passed |
//! | abandoned | no response, and `lease_until` has passed |
//!
//! Two other structures describe each entry. The shard's [`Expiries`] has its time of expiry, and the store's [`Room`]
//! counts its size. So a method that changes either value takes that structure, and updates it too.

use std::time::Duration;

use super::{
    content::Content,
    expiries::{Expiries, Expiry, Moment, after, between},
    room::Room,
};
use crate::{
    fingerprint::Fingerprint,
    response::StoredResponse,
    store::{Phase, Record, State, StoreError, Summary, Token},
};

/// One record: in flight, abandoned or completed. It may have expired.
#[derive(Debug)]
pub(super) struct Entry {
    /// The hash of the record's ID. The table finds the entry by it, so it must never change.
    pub(super) hash: u64,
    pub(super) content: Content,
    /// The unique value of the latest owner. Each write has to present it.
    pub(super) token: Token,
    /// A hash of the request, by which the caller detects a key that is reused for a different request.
    pub(super) fingerprint: Fingerprint,
    /// How many claims have acquired the record, starting at 1.
    pub(super) attempt: u32,
    pub(super) created_at: Moment,
    pub(super) lease_until: Moment,
    pub(super) expires_at: Moment,
}

impl Entry {
    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn expiry(&self) -> Expiry {
        Expiry { at: self.expires_at, hash: self.hash }
    }

    pub(super) fn is_expired(&self, now: Moment) -> bool {
        self.expires_at <= now
    }

    pub(super) fn is_completed(&self) -> bool {
        matches!(self.content, Content::Completed { .. })
    }

    pub(super) fn is_abandoned(&self, now: Moment) -> bool {
        !self.is_completed() && self.lease_until <= now
    }

    /// Makes a record without a response expire `keep_for` after the end of its lease.
    pub(super) fn expire_after_lease(&mut self, keep_for: Duration, expiries: &mut Expiries) {
        // The old expiry is looked up by its time, so it has to be removed before that time changes.
        expiries.remove_claimed(self.expiry());
        self.expires_at = after(self.lease_until, keep_for);
        expiries.add_claimed(self.expiry());
    }

    /// Saves the request's progress, which is the list of the calls that it has made to other services. Does nothing if
    /// the record is completed, or already has a newer list.
    pub(super) fn save_steps(&mut self, steps: &StoredResponse, room: &Room) {
        let old_len = self.content.len();
        let Content::Claimed { steps: stored, .. } = &mut self.content else { return };

        // Each write replaces the whole list. A delayed write would drop the latest calls, and a retry would repeat
        // them.
        if stored.as_ref().is_some_and(|stored| steps.is_older_than(stored)) {
            return;
        }
        *stored = Some(Box::new(steps.clone()));
        room.resize(self.content.scope(), old_len, self.content.len());
    }

    /// Replaces the record's content, and counts the change in size.
    pub(super) fn replace_content(&mut self, content: Content, room: &Room) {
        room.resize(self.content.scope(), self.content.len(), content.len());
        self.content = content;
    }

    /// Returns the record as a caller sees it.
    pub(super) fn to_record(&self, now: Moment) -> Record {
        let steps = self.content.steps().cloned();
        Record::new(self.token, self.fingerprint, self.attempt, self.state(now)).with_steps(steps)
    }

    fn state(&self, now: Moment) -> State {
        match self.content.response() {
            Some(response) => State::Completed(response),
            None if now < self.lease_until => State::InFlight { lease_left: between(now, self.lease_until) },
            None => State::Abandoned { since: between(self.lease_until, now) },
        }
    }

    /// Returns the record without its response, or `None` if it has expired.
    pub(super) fn summary(&self, now: Moment) -> Result<Option<Summary>, StoreError> {
        let (scope, key) = self.content.scope_and_key().ok_or_else(|| StoreError::damaged("the key is not valid"))?;
        if self.is_expired(now) {
            return Ok(None);
        }

        let phase = Phase::of(&self.state(now));
        let expires_in = between(now, self.expires_at);
        let mut summary = Summary::new(Some(scope), key, self.attempt, phase, expires_in);
        summary.age = Some(between(self.created_at, now));
        summary.steps_len = self.content.steps().map(|steps| steps.as_encoded().len() as u64);
        Ok(Some(summary))
    }
}
