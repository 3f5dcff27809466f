//! The invariant about leases: shortly after the store is back, a live process holds no key without an active run.
//!
//! An active run renews its lease, and a run that has ended gives its lease up. So a lease that runs out at a live
//! process, which has been able to reach the store for a while, has blocked its key without a run.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use support::calls::DAY;
use tokio::time::{Instant, sleep_until};
use tower_idempotency::{
    MemoryStore, Store,
    store::{Claim, Lease, RecordId, State, StoredStep, Token},
};

use super::{histories::on_paused_time, ledger::Ledger, limits::Limit, network::Link, world::World};

const PROMISE: &str = "shortly after the store is back, a live process holds no key without an active run";

/// What "shortly" means, as a share of the lease. The pause before a repeated write doubles, so it ends by then.
const GRACE: f64 = 650.0 / 1200.0;

/// What one process has done with the leases of all records.
#[derive(Debug, Clone, Default)]
pub(super) struct Leases(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    /// When the last failed or delayed call for each record is over.
    troubled_until: HashMap<RecordId, Instant>,
    tokens: HashMap<Token, Holding>,
    writes: usize,
}

/// What has become of the lease of one fencing token.
#[derive(Debug, Default)]
struct Holding {
    /// The number of the last write that has started the lease anew.
    latest: usize,
    /// The end of the lease, as far as the replies have told the process.
    confirmed_until: Option<Instant>,
    is_replacement: bool,
    /// Whether the process has reclaimed the record, and has had no reply to a renewal since.
    is_reclaimed: bool,
    was_ended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Claim,
    /// The takeover with which the recovery scan releases an old record without steps, as an operator would.
    Cleanup,
    Renewal,
    Replacement,
}

/// A call that starts or ends a lease.
#[derive(Debug, Clone)]
pub(super) struct LeaseWrite {
    link: Link,
    kind: Kind,
    pub(super) id: RecordId,
    token: Token,
    term: Duration,
    sent: Instant,
    /// Is set when the process gets a reply that says that the write was applied.
    confirmed: Arc<OnceLock<()>>,
}

impl Leases {
    pub(super) fn note_trouble(&self, id: &RecordId, until: Instant) {
        let mut entries = self.lock();
        let latest = entries.troubled_until.entry(id.clone()).or_insert(until);
        *latest = until.max(*latest);
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap()
    }
}

impl Kind {
    pub(super) async fn of_claim(store: &MemoryStore, id: &RecordId, claim: &Claim) -> Self {
        if claim.replaces.is_none() || claim.lease.unsettled != Duration::MAX {
            return Self::Claim;
        }
        let Some(record) = store.lookup(id).await.unwrap() else { return Self::Claim };
        let is_old = matches!(record.state, State::Abandoned { since } if since >= 7 * DAY);
        let has_work = record.decode_steps().unwrap().iter().any(StoredStep::may_have_taken_effect);
        if is_old && !has_work { Self::Cleanup } else { Self::Claim }
    }
}

impl LeaseWrite {
    pub(super) fn new(link: &Link, kind: Kind, id: &RecordId, token: Token, lease: Lease) -> Self {
        Self {
            link: link.clone(),
            kind,
            id: id.clone(),
            token,
            term: lease.term,
            sent: Instant::now(),
            confirmed: Arc::default(),
        }
    }

    /// Notes that the store has applied this write, and judges the lease just before it ends.
    pub(super) fn apply(self, store: Arc<MemoryStore>) {
        // The copy of a nested result blocks nobody, because all of its writers share one token.
        if self.id.key().as_str().starts_with("~nested:") {
            return;
        }
        let mut entries = self.link.leases.lock();
        entries.writes += 1;
        let number = entries.writes;
        let holding = entries.tokens.entry(self.token).or_default();
        holding.is_reclaimed |= self.kind == Kind::Claim && holding.latest > 0;
        holding.is_replacement |= self.kind == Kind::Replacement;
        holding.was_ended |= self.term.is_zero();
        holding.latest = number;
        drop(entries);
        if !self.term.is_zero() {
            tokio::spawn(self.judge(number, store));
        }
    }

    /// Notes that the process has learned that this write was applied.
    pub(super) fn confirm(&self) {
        self.confirmed.set(()).unwrap();
        if let Some(holding) = self.link.leases.lock().tokens.get_mut(&self.token) {
            holding.confirmed_until = holding.confirmed_until.max(Some(self.sent + self.term));
            holding.is_reclaimed &= self.kind != Kind::Renewal;
        }
    }

    async fn judge(self, number: usize, store: Arc<MemoryStore>) {
        sleep_until(self.sent + self.term - Duration::from_millis(1)).await;
        if self.link.is_dead() || self.link.leases.lock().tokens[&self.token].latest != number {
            return;
        }
        let Some(record) = store.lookup(&self.id).await.unwrap() else { return };
        let entries = self.link.leases.lock();
        let troubles = entries.troubled_until.get(&self.id).copied();
        let due =
            troubles.into_iter().fold(self.link.cut_until().max(self.sent), Instant::max) + self.term.mul_f64(GRACE);
        if record.token != self.token || !matches!(record.state, State::InFlight { .. }) || Instant::now() < due {
            return;
        }
        let holding = &entries.tokens[&self.token];
        let is_unconfirmed = self.confirmed.get().is_none();
        let is_unknown_renewal = self.kind == Kind::Renewal && is_unconfirmed;
        let is_limit = self.kind == Kind::Cleanup
            || holding.is_replacement && holding.confirmed_until.is_none()
            || holding.is_reclaimed
            || is_unknown_renewal && (holding.was_ended || holding.confirmed_until < Some(due));
        let mut ledger = self.link.ledger.lock();
        let reply = if is_unconfirmed { "unconfirmed" } else { "confirmed" };
        ledger.note(format!("the lease of {} runs out after its {reply} {:?}", self.id.key().as_str(), self.kind));
        ledger.require_unless(false, PROMISE, &[(Limit::LeaseRunsOut, is_limit)]);
    }
}

#[test]
fn a_claim_that_its_process_forgets_breaks_the_invariant_unless_that_process_is_dead() {
    for is_dead in [false, true] {
        let ledger = on_paused_time(0, async {
            let link = Link::reliable(Ledger::new(0), Arc::new(MemoryStore::new()));
            let (term, _) = link.limits();
            let claim =
                Claim::new(Token::random(), support::calls::claim().fingerprint, Lease { term, unsettled: term });
            let _ = link.claim(&support::calls::id("k"), &claim).await.unwrap();
            if is_dead {
                link.kill();
            }
            tokio::time::sleep(term).await;
            link.ledger
        });
        assert_eq!(ledger.lock().broken, (!is_dead).then_some(PROMISE));
    }
}
