//! The [`Holder`], through which a conformance case calls a store as one run of a handler would.
//!
//! Every write to a record carries the record's ID and a [fencing token](../../../ARCHITECTURE.md#glossary). A holder
//! keeps both, so a case reads as a story of several runs: `old.successor(..)` takes a record over, and then
//! `old.release()` has to fail. The methods for receipts are in [`receipts`](super::receipts).

use std::time::Duration;

use tokio::time::sleep;

use super::{
    assert_acquired_as_attempt,
    concurrency::join_with_lead,
    is_abandoned, is_in_flight, record_id,
    timing::{CLOCK_TOLERANCE, Deadline, LONG_LEASE, SHORT_LEASE},
    unique_text,
};
use crate::{
    fingerprint::Fingerprint,
    random::random_uuid,
    response::StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, Store, Token},
};

/// How many rounds of [`Holder::race_claim_against`] a case runs.
pub(crate) const RACE_ROUNDS: usize = 30;

/// The holder of one fencing token for one record. It owns the record only once its claim has been acquired.
///
/// Its methods panic if the store returns an error, unless they say otherwise.
pub(crate) struct Holder<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) id: RecordId,
    /// What [`Holder::claim()`] sends: the token, a fingerprint and a lease.
    pub(crate) claim: Claim,
}

/// Constructors that do not call the store.
impl<'a> Holder<'a> {
    /// Prepares a claim of a record that was never used before.
    pub(crate) fn new(store: &'a dyn Store, lease: Lease) -> Self {
        let id = record_id(format!("kit-{}", unique_text()), &unique_text());
        Self::with_id(store, id, lease)
    }

    /// Prepares a claim of the record `id`, with a random token and a random fingerprint.
    pub(crate) fn with_id(store: &'a dyn Store, id: RecordId, lease: Lease) -> Self {
        let claim = Claim::new(Token::random(), random_fingerprint(), lease);
        Self { store, id, claim }
    }

    /// Prepares another holder's claim of the same record. That claim cannot take the record over.
    pub(crate) fn rival(&self, lease: Lease) -> Self {
        Self::with_id(self.store, self.id.clone(), lease)
    }

    /// Prepares another holder's claim that names this holder's token, and so can take over its abandoned record.
    pub(crate) fn successor(&self, lease: Lease) -> Self {
        let rival = self.rival(lease);
        Self { claim: rival.claim.replacing(self.token()), ..rival }
    }
}

/// Constructors that create a record in the store.
impl<'a> Holder<'a> {
    /// Claims a record that was never used before, and returns its owner.
    pub(crate) async fn claim_new(store: &'a dyn Store, lease: Lease) -> Self {
        let holder = Self::new(store, lease);
        assert_acquired_as_attempt(holder.claim().await, 1);
        holder
    }

    /// Creates an abandoned record, and returns the holder whose lease has ended.
    pub(crate) async fn abandoned(store: &'a dyn Store) -> Self {
        let holder = Self::claim_new(store, SHORT_LEASE).await;
        holder.wait_until_abandoned().await;
        holder
    }

    /// Creates a completed record, and returns the holder that has stored its response.
    pub(crate) async fn completed(store: &'a dyn Store, response: &StoredResponse, retention: Duration) -> Self {
        let holder = Self::claim_new(store, LONG_LEASE).await;
        assert_eq!(holder.complete(response, retention).await, Fenced::Applied);
        holder
    }
}

/// The store's methods, with this holder's record ID and token.
impl Holder<'_> {
    pub(crate) fn token(&self) -> Token {
        self.claim.token
    }

    pub(crate) async fn claim(&self) -> Claimed {
        self.store.claim(&self.id, &self.claim).await.expect("claim")
    }

    pub(crate) async fn renew(&self, lease: Lease) -> Fenced {
        self.store.renew(&self.id, self.token(), lease, None).await.expect("renew")
    }

    pub(crate) async fn renew_with_steps(&self, lease: Lease, steps: &StoredResponse) -> Fenced {
        self.store.renew(&self.id, self.token(), lease, Some(steps)).await.expect("renew")
    }

    pub(crate) async fn complete(&self, response: &StoredResponse, retention: Duration) -> Fenced {
        self.store.complete(&self.id, self.token(), response, retention).await.expect("complete")
    }

    pub(crate) async fn release(&self) -> Fenced {
        self.store.release(&self.id, self.token()).await.expect("release")
    }

    /// Releases the record if this holder owns it, and ignores errors.
    ///
    /// Cases that create many records call this, because a correct store with a low limit on records has to pass too.
    pub(crate) async fn clean_up(&self) {
        let _ = self.store.release(&self.id, self.token()).await;
    }

    /// Looks up the record, whoever owns it.
    pub(crate) async fn lookup(&self) -> Option<Record> {
        self.store.lookup(&self.id).await.expect("lookup")
    }

    /// Looks up the record, whoever owns it, and panics if it is absent.
    pub(crate) async fn read_record(&self) -> Record {
        self.lookup().await.expect("the record should be there")
    }
}

/// Waits and checks that several cases share.
impl Holder<'_> {
    pub(crate) async fn wait_until_abandoned(&self) {
        self.wait_until("abandoned", is_abandoned).await;
    }

    pub(crate) async fn wait_until_expired(&self) {
        self.wait_until("absent, although it has expired", |record| record.is_none()).await;
    }

    /// Looks up the record until it meets `condition`, and panics if that takes too long.
    ///
    /// `wanted` describes the condition in the panic's message.
    pub(crate) async fn wait_until(&self, wanted: &str, condition: impl Fn(Option<&Record>) -> bool) {
        let deadline = Deadline::start();
        loop {
            let record = self.lookup().await;
            if condition(record.as_ref()) {
                return;
            }
            deadline.sleep_or_fail(&format!("{wanted}: `lookup` returns {record:?}")).await;
        }
    }

    /// Checks that a record has this holder's token and fingerprint, and the given attempt number.
    #[track_caller]
    pub(crate) fn assert_owns_as_attempt(&self, record: &Record, attempt: u32) {
        let expected = (self.token(), self.claim.fingerprint, attempt);
        assert_eq!((record.token, record.fingerprint, record.attempt), expected);
    }

    /// Sleeps past the lifetime that the record had before its latest write, and checks that it is still in flight.
    ///
    /// `rule` is the clause of the contract that a failure cites. The record is released afterwards.
    pub(crate) async fn assert_outlives(&self, old_lifetime: Duration, rule: &str) {
        sleep(old_lifetime + CLOCK_TOLERANCE).await;

        let record = self.lookup().await;
        assert!(is_in_flight(record.as_ref()), "{rule}, but after the old expiry, `lookup` returns {record:?}");
        self.clean_up().await;
    }

    /// Sends this holder's claim concurrently with the store call `other`, which a failure cites as `method`.
    ///
    /// Either call may win or fail. But if the claim is acquired, `other` must leave the new record alone, which a
    /// store that reads first and writes later does not. Each `round` below [`RACE_ROUNDS`] varies the order or the
    /// timing of the two calls.
    pub(crate) async fn race_claim_against(&self, method: &str, round: usize, other: impl Future) {
        // Rounds come in pairs, one for each order of the calls. Most pairs start both calls together. The later ones
        // give the first call a growing lead, because the calls may differ in their number of round trips.
        const LAST_PAIR_WITHOUT_LEAD: usize = 8;
        let lead_polls = (round / 2).saturating_sub(LAST_PAIR_WITHOUT_LEAD);
        let is_claim_first = round.is_multiple_of(2);

        let claim = self.store.claim(&self.id, &self.claim);
        let claimed = if is_claim_first {
            let (claimed, _) = join_with_lead(lead_polls, claim, other).await;
            claimed
        } else {
            let (_, claimed) = join_with_lead(lead_polls, other, claim).await;
            claimed
        };

        if let Ok(Claimed::Acquired { .. }) = claimed {
            let record = self.lookup().await;
            let has_own_token = record.as_ref().is_some_and(|record| record.token == self.token());
            assert!(
                has_own_token && is_in_flight(record.as_ref()),
                "\"Atomic\": `{method}` must check and write in one operation, but it undid a concurrent claim. \
                 `lookup` returns {record:?}"
            );
        }
        self.clean_up().await;
    }
}

fn random_fingerprint() -> Fingerprint {
    let mut bytes = [0; 32];
    bytes[..16].copy_from_slice(random_uuid().as_bytes());
    bytes[16..].copy_from_slice(random_uuid().as_bytes());
    Fingerprint::from_bytes(bytes)
}
