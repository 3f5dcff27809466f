//! An outage fails more claims than can wait for their release. The store has written its first and its last claims.

use std::{fmt, sync::Arc, time::Duration};

use fastrand::Rng;
use tokio::time::sleep;
use tower_idempotency::{
    MemoryStore, OnAbandoned, Once,
    testing::{Fault, Faulty, Operation},
};

use super::plan::pick;
use crate::ledger::Ledger;

/// How many failed claims wait for their release.
const PLACES: u32 = 65_536;

#[derive(Debug)]
pub(super) struct Plan {
    /// How many claims are written, but lose their replies, as the store fails and again as it returns.
    written: u32,
    /// How many claims never reach the store.
    lost: u32,
    releases: Fault,
    outage: Duration,
}

impl Plan {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed).fork();
        Self {
            written: rng.u32(1..200),
            lost: PLACES + rng.u32(..2000),
            releases: pick(rng, &[Fault::HangBefore, Fault::BeforeEffect]),
            outage: Duration::from_secs(rng.u64(1..200)),
        }
    }
}

pub(super) async fn play(seed: u64, plan: &Plan) -> Ledger {
    let ledger = Ledger::new(seed);
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let once = Once::new(Arc::clone(&store)).on_abandoned(OnAbandoned::Refuse).no_wait().without_purge();
    let run = async |scope, number: u32| once.key_from(scope, number).run(async |_| Ok::<_, ()>(())).await.is_ok();
    store.fail_all(Operation::Release, plan.releases);
    for (scope, claims, fault) in [
        ("first", plan.written, Fault::AfterEffect),
        ("lost", plan.lost, Fault::BeforeEffect),
        ("last", plan.written, Fault::AfterEffect),
    ] {
        store.fail_all(Operation::Claim, fault);
        for number in 0..claims {
            assert!(!run(scope, number).await, "the store is down");
        }
        sleep(plan.outage / 3).await;
    }
    store.heal();
    assert_eq!(once.drain(Duration::from_secs(600)).await, 0);

    for scope in ["first", "last"] {
        for number in 0..plan.written {
            let is_free = run(scope, number).await;
            ledger.lock().require(is_free, "the first and the last failed claims of an outage are released");
        }
    }
    ledger
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{self:?}")
    }
}
