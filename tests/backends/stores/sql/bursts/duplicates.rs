//! Concurrent claims of one key share their round trips, and the key still gets one owner.

use support::sql::SqlStore;
use tower_idempotency::store::Token;

use super::{
    deployment::{Deployment, SCOPE, SETUPS, together},
    records::{Before, Call, Key, Seen},
};

/// Claims of one record, what the first of them learns, and what all others learn.
#[derive(Debug)]
struct Case {
    before: Before,
    call: Call,
    first: Seen,
    others: Seen,
}

const CASES: [Case; 6] = [
    Case { before: Before::Absent, call: Call::Claim, first: Seen::Owner { attempt: 1 }, others: Seen::InFlight },
    Case { before: Before::Expired, call: Call::Claim, first: Seen::Owner { attempt: 1 }, others: Seen::InFlight },
    Case { before: Before::InFlight, call: Call::Claim, first: Seen::InFlight, others: Seen::InFlight },
    Case { before: Before::Completed, call: Call::Claim, first: Seen::Completed, others: Seen::Completed },
    Case { before: Before::Abandoned, call: Call::Claim, first: Seen::Abandoned, others: Seen::Abandoned },
    Case { before: Before::Abandoned, call: Call::TakeOver, first: Seen::Owner { attempt: 2 }, others: Seen::InFlight },
];

/// Three claims are sent at most, because the first one of an idle store races with the first batch. Each can take
/// several statements, which it repeats after a lost race.
const MAX_ROUND_TRIPS: usize = 30;

#[tokio::test]
async fn a_thousand_claims_of_one_key_take_a_few_round_trips() {
    for setup in SETUPS {
        let deployment = Deployment::new(*setup).await;
        let store = deployment.open();
        for case in &CASES {
            let key = Key::prepare(&*deployment.direct, case.before).await;
            let round_trips = deployment.round_trips_with(SCOPE, claim_together(&*store, &key, case)).await;
            assert!((1..=MAX_ROUND_TRIPS).contains(&round_trips), "{case:?}: {round_trips} round trips");
        }
    }
}

async fn claim_together(store: &dyn SqlStore, key: &Key, case: &Case) {
    let duplicates = Vec::from_iter((0..1000).map(|_| Key { own: Token::random(), ..key.clone() }));
    let results = together(duplicates.iter().map(|duplicate| duplicate.send(store, case.call))).await;
    let mut seen = Vec::from_iter(results.into_iter().map(Result::unwrap));
    let first = seen.iter().position(|seen| *seen == case.first).expect("one claim is the first");
    seen.remove(first);
    assert_eq!(seen, [case.others; 999], "{case:?}");
}
