//! A complete custom store, tested with the conformance kit.
//!
//! Run it with `cargo run --example custom_store --features testing`.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use async_trait::async_trait;
use tokio::time::Instant;
use tower_idempotency::{
    Fingerprint, Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, State, StoreError, Token},
    testing,
};

type StoreResult<T> = Result<T, StoreError>;
type Rows = HashMap<RecordId, Row>;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Keeps records in one map behind one lock. The lock makes each method atomic.
#[derive(Debug, Default)]
struct MapStore {
    rows: Mutex<Rows>,
}

#[derive(Debug)]
struct Row {
    token: Token,
    fingerprint: Fingerprint,
    attempt: u32,
    lease_until: Instant,
    expires_at: Instant,
    steps: Option<StoredResponse>,
    response: Option<StoredResponse>,
}

impl Row {
    /// Creates a row that is in flight.
    fn claimed(claim: &Claim, attempt: u32, now: Instant) -> Self {
        let Claim { token, fingerprint, lease, .. } = *claim;
        let lease_until = after(now, lease.term);
        let expires_at = after(lease_until, lease.unsettled);
        let steps = None;
        let response = None;
        Self { token, fingerprint, attempt, lease_until, expires_at, steps, response }
    }

    fn read(&self, now: Instant) -> Record {
        let end = self.lease_until;
        let state = match &self.response {
            Some(response) => State::Completed(response.clone()),
            None if now < end => State::InFlight { lease_left: end - now },
            None => State::Abandoned { since: now - end },
        };
        let record = Record::new(self.token, self.fingerprint, self.attempt, state);
        record.with_steps(self.steps.clone())
    }

    fn is_held_by(&self, token: Token) -> bool {
        self.token == token && self.response.is_none()
    }

    fn can_be_taken_over(&self, claim: &Claim, now: Instant) -> bool {
        let is_abandoned = self.response.is_none() && self.lease_until <= now;
        is_abandoned && claim.replaces == Some(self.token)
    }
}

impl MapStore {
    /// Removes expired rows, and runs one operation under the same lock.
    fn step<T>(&self, work: impl FnOnce(&mut Rows, Instant) -> T) -> StoreResult<T> {
        let poisoned = |_| StoreError::unavailable("an earlier step panicked");
        let mut rows = self.rows.lock().map_err(poisoned)?;
        let now = Instant::now();
        rows.retain(|_, row| now < row.expires_at);
        Ok(work(&mut rows, now))
    }
}

#[async_trait]
impl Store for MapStore {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> StoreResult<Claimed> {
        self.step(|rows, now| {
            let attempt = match rows.get(id) {
                None => 1,
                Some(row) if row.can_be_taken_over(claim, now) => row.attempt + 1,
                Some(row) => return Claimed::Existing(row.read(now)),
            };
            // A takeover keeps the steps, so the next attempt can resume.
            let steps = rows.remove(id).and_then(|row| row.steps);
            rows.insert(id.clone(), Row { steps, ..Row::claimed(claim, attempt, now) });
            Claimed::Acquired { attempt }
        })
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> StoreResult<Fenced> {
        self.step(|rows, now| match rows.get_mut(id) {
            Some(row) if row.is_held_by(token) => {
                row.lease_until = after(now, lease.term);
                row.expires_at = after(row.lease_until, lease.unsettled);
                if steps.is_some() {
                    row.steps = steps.cloned();
                }
                Fenced::Applied
            }
            _ => Fenced::Lost,
        })
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> StoreResult<Fenced> {
        self.step(|rows, now| match rows.get_mut(id) {
            Some(row) if row.token == token => {
                // A repeated completion changes nothing.
                if row.response.is_none() {
                    row.response = Some(response.clone());
                    row.steps = None;
                    row.expires_at = after(now, retention);
                }
                Fenced::Applied
            }
            _ => Fenced::Lost,
        })
    }

    async fn release(&self, id: &RecordId, token: Token) -> StoreResult<Fenced> {
        self.step(|rows, _| {
            let held = rows.get(id).is_some_and(|row| row.is_held_by(token));
            if held {
                rows.remove(id);
            }
            if held { Fenced::Applied } else { Fenced::Lost }
        })
    }

    async fn lookup(&self, id: &RecordId) -> StoreResult<Option<Record>> {
        self.step(|rows, now| rows.get(id).map(|row| row.read(now)))
    }

    async fn purge(&self, _limit: usize) -> StoreResult<usize> {
        // Each operation has already removed the expired rows.
        Ok(0)
    }
}

/// Adds at most 250 years, because `Duration::MAX` is too long for the clock. Do not
/// lower that limit: lifetimes of up to 214 years encode the state of a record.
fn after(moment: Instant, duration: Duration) -> Instant {
    moment + duration.min(250 * YEAR)
}

/// Checks the contract's rule on lifetimes, which the conformance kit does not cover.
fn check_lifetimes() {
    let now = Instant::now();
    for years in [100, 150, 211, 214] {
        assert_eq!(after(now, years * YEAR) - now, years * YEAR);
    }
    assert!(after(now, Duration::MAX) - now >= 250 * YEAR);
}

#[tokio::main]
async fn main() {
    check_lifetimes();
    let store = MapStore::default();
    for case in testing::CASES {
        case.run(&store).await;
        println!("ok: {}", case.name());
    }
}
