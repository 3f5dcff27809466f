//! One task renews the leases of all runs, for as long as any run is active, and never after a run has ended.

use support::prelude::*;
use tokio::runtime::Handle;

const LEASE: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

#[tokio::test(start_paused = true)]
async fn runs_share_one_task_that_ends_after_the_last_of_them_even_if_their_keys_are_completed_elsewhere() {
    let charges = Charges::held();
    let (store, layer) = faulty();
    let layer = layer.lease(LEASE).without_purge();
    let mut runs = Vec::new();
    for key in ["a", "b", "c"] {
        runs.push(charges.begin(charge(&layer, key, &charges)).await);
        let token = take_over(store.inner(), key).await;
        answer_as_owner(store.inner(), key, token, "done").await;
    }
    assert_eq!(tasks(), runs.len() + 1);

    // Each run learns from its first renewal that it has nothing more to renew.
    sleep(2 * LEASE).await;
    assert_eq!((tasks(), store.calls(Operation::Renew)), (runs.len() + 1, runs.len()));

    for run in runs {
        assert_eq!(run.end().await.body, "done");
    }
    // The rate limit of the warnings has a task too, for a minute.
    sleep(3 * LEASE).await;
    assert_eq!(tasks(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_has_waited_behind_1024_others_does_not_revive_the_lease_of_a_run_that_failed() {
    let (store, layer) = faulty();
    let layer = layer.lease(LEASE);
    (0..1024).for_each(|_| store.fail_next(Operation::Renew, Fault::DelayAfter(2 * SECOND)));
    let keys = Vec::from_iter((0..=1024).map(|key| key.to_string()));
    let fail = |_| sleep(LEASE / 3 + SECOND).map(|()| Err("interrupted"));
    join_all(keys.iter().map(|key| call(&layer, key, fail))).await;

    sleep(SECOND).await;
    for key in keys {
        let state = store.lookup(&record(&key)).await.unwrap().unwrap().state;
        assert!(matches!(state, State::Abandoned { .. }), "{state:?}");
    }
}
