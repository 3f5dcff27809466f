//! A batch that meets a locked row still shares most of its round trips.

use std::iter;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::task::unconstrained;

use super::{
    deployment::{Deployment, SCOPE, SETUPS, together},
    records::{Before, Call, Key, Seen},
};

const CALLS: usize = 100;

#[tokio::test]
async fn one_locked_row_does_not_cost_each_call_of_its_batch_a_round_trip() {
    for setup in SETUPS {
        let deployment = Deployment::new(*setup).await;
        let store = deployment.open();
        for call in [Call::Renew, Call::Complete, Call::Release] {
            let mut keys = together((0..CALLS).map(|_| Key::prepare(&*deployment.direct, Before::OwnInFlight))).await;
            // A batch is ordered by key, so other calls come before and after the locked one.
            keys.sort_by(|one, other| one.name().cmp(other.name()));
            let locked = keys.remove(CALLS / 2);
            let lock = deployment.lock(locked.name()).await;

            // An idle store sends its first call alone, so the locked call comes last.
            let calls = keys.iter().chain(iter::once(&locked));
            let mut calls = FuturesUnordered::from_iter(calls.map(async |key| (key, key.send(&*store, call).await)));
            let free_calls = async {
                let mut applied = 0;
                while applied < keys.len() {
                    let (key, result) = calls.next().await.unwrap();
                    if key.id == locked.id {
                        assert!(result.unwrap_err().is_unavailable());
                    } else {
                        assert_eq!(result.unwrap(), Seen::Applied, "{call:?}");
                        applied += 1;
                    }
                }
            };
            let round_trips = deployment.round_trips_with(SCOPE, unconstrained(free_calls)).await;
            assert!(round_trips < CALLS / 2, "{call:?}: {round_trips} round trips for {CALLS} calls");

            // The locked call must not add its round trips to those of the next burst.
            drop(lock);
            calls.count().await;
        }
        wait_for_locks_to_end(&deployment).await;
    }
}

/// The server waits a second for a locked gap, and no statement can test for such a lock beforehand.
#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_batch_does_not_search_for_a_locked_gap_in_ever_smaller_groups() {
    use support::calls::{claim, claimed, id};

    use super::deployment::{Setup, mentions};

    let deployment = Deployment::new(Setup::MySql).await;
    let store = deployment.open();
    // These records enclose the gap, into which only the key `key-50` falls.
    for key in ["key-49 after", "key-50 after"] {
        claimed(&deployment.direct, key).await;
    }
    let lock = deployment.lock("key-50").await;

    let keys = Vec::from_iter((0..CALLS).filter(|number| *number != 50).map(|number| format!("key-{number:02}")));
    let burst = async {
        let free_claims = together(keys.iter().map(|key| claimed(&store, key)));
        let blocked_claim = async { store.claim(&id("key-50"), &claim()).await };
        tokio::select! {
            biased;
            _ = free_claims => {}
            claimed = blocked_claim => panic!("the claim in the gap has ended before the others: {claimed:?}"),
        }
    };
    let sent = deployment.proxy.round_trips(burst).await;
    drop(lock);
    wait_for_locks_to_end(&deployment).await;
    let waits = sent.iter().filter(|message| mentions(message, "insert ignore") && mentions(message, "key-50")).count();
    // The batch, one group and the claim alone. Its next try outside the batches may have begun too.
    assert!((2..=4).contains(&waits), "{waits} statements have waited for the gap");
}

/// A dropped lock ends in a task of the test's runtime, which does not run while the database is being removed.
async fn wait_for_locks_to_end(deployment: &Deployment) {
    deployment.admin.run("drop table idempotency_keys").await;
}
