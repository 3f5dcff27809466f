//! Lease renewal when the store is slow, down or late. These tests use Tokio's paused clock, and therefore no sockets.

use std::sync::atomic::Ordering;

use support::prelude::*;

const LEASE: Duration = Duration::from_secs(3);

fn watched() -> (Arc<Watched>, IdempotencyLayer<Arc<Watched>>) {
    let store = Watched::new();
    (Arc::clone(&store), IdempotencyLayer::new(store).lease(LEASE))
}

async fn state(store: &Watched) -> State {
    store.inner.lookup(&record("k")).await.unwrap().unwrap().state
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_hangs_is_repeated_before_the_lease_ends() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let _hanging = store.hold_next(Operation::Renew, Gate::BeforeEffect);
    let first = charges.begin(charge(&layer.store_timeout(10 * LEASE), "k", &charges)).await;

    for _ in 0..50 {
        sleep(LEASE / 10).await;
        assert!(matches!(state(&store).await, State::InFlight { .. }), "{} renewals", store.calls(Operation::Renew));
    }
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_under_way_does_not_revive_the_lease_of_a_run_that_failed_or_did_nothing() {
    let busy = Response::builder().status(503).body(Full::default()).unwrap();
    for end in [Err("the gateway is gone"), Ok(busy)] {
        for gate in [Gate::BeforeEffect, Gate::AfterEffect] {
            let (charges, (store, layer)) = (Charges::held(), watched());
            let layer = layer.on_abandoned(OnAbandoned::Rerun);
            interrupt(&layer, "k").await;
            let before = store.calls(Operation::Renew);
            let renewal = store.hold_next(Operation::Renew, gate);
            let (charged, end) = (charges.clone(), end.clone());
            let run = tokio::spawn(call(&layer, "k", move |_| {
                let (charges, end) = (charged.clone(), end.clone());
                async move {
                    charges.charge().await;
                    end
                }
            }));
            store.reach(Operation::Renew, before + 1).await;
            charges.let_go(1);
            sleep(LEASE / 100).await;
            assert!(!run.is_finished(), "its client could retry before the key is free");
            renewal.send_replace(Gate::Open);
            let _ = run.await.unwrap();

            let next = charge(&layer, "k", &Charges::free()).await;
            assert_eq!((next.status, &next.headers["x-attempt"]), (StatusCode::CREATED, &"3".parse().unwrap()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_whose_response_is_lost_does_not_revive_the_lease_of_a_run_that_failed() {
    let (store, layer) = faulty();
    let layer = layer.lease(LEASE).on_abandoned(OnAbandoned::Rerun);
    // The first renewal is under way when the run fails, and its answer gets lost.
    store.fail_next(Operation::Renew, Fault::DelayBefore(Duration::from_millis(900)));
    store.fail_next(Operation::Renew, Fault::AfterEffect);

    let interrupted = call(&layer, "k", async |_| {
        sleep(LEASE / 2).await;
        Err("interrupted")
    });
    assert_eq!(interrupted.await, Err("interrupted"));
    sleep(Duration::from_secs(2)).await;

    let next = charge(&layer, "k", &Charges::free()).await;
    assert_eq!((next.status, &next.headers["x-attempt"]), (StatusCode::CREATED, &"2".parse().unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_run_that_did_nothing_frees_its_key_although_its_renewal_claims_the_forgotten_record_again() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let run = charges.begin(charge(&layer.outcome(|_| Outcome::NothingDone), "k", &charges)).await;
    let again = store.hold_next(Operation::Claim, Gate::AfterEffect);
    let own = store.inner.lookup(&record("k")).await.unwrap().unwrap().token;
    assert_eq!(store.inner.release(&record("k"), own).await.unwrap(), Fenced::Applied, "as by a failover");
    store.reach(Operation::Claim, 2).await;
    sleep(LEASE / 100).await;
    assert!(matches!(state(&store).await, State::InFlight { .. }), "claimed again, but its run does not know yet");

    run.end().await;
    again.send_replace(Gate::Open);
    sleep(LEASE).await;
    assert_eq!(store.inner.lookup(&record("k")).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_run_that_had_its_record_back_is_not_forgotten_by_one_that_did_nothing() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    let earlier = store.inner.lookup(&record("k")).await.unwrap().unwrap();
    // A retry finds the interrupted run. Before it takes the record over, that is gone.
    let look = store.hold_next(Operation::Claim, Gate::AfterEffect);
    let run = tokio::spawn(charge(&layer.clone().outcome(|_| Outcome::NothingDone), "k", &charges));
    store.reach(Operation::Claim, 2).await;
    let takeover = store.hold_next(Operation::Claim, Gate::BeforeEffect);
    look.send_replace(Gate::Open);
    store.reach(Operation::Claim, 3).await;
    assert_eq!(store.inner.release(&record("k"), earlier.token).await.unwrap(), Fenced::Applied);
    takeover.send_replace(Gate::Open);
    charges.runs.reach(1).await;

    // The earlier run was only late: it has its record back, and is interrupted once more.
    let own = store.inner.lookup(&record("k")).await.unwrap().unwrap();
    assert_eq!(own.attempt, 1);
    assert_eq!(store.inner.release(&record("k"), own.token).await.unwrap(), Fenced::Applied);
    let lease = Lease { term: Duration::ZERO, unsettled: 10 * LEASE };
    let back = Claim::new(earlier.token, earlier.fingerprint, lease);
    assert!(matches!(store.inner.claim(&record("k"), &back).await.unwrap(), Claimed::Acquired { attempt: 1 }));

    sleep(LEASE).await;
    assert!(matches!(state(&store).await, State::InFlight { .. }), "the renewal took it over");
    charges.let_go(1);
    run.await.unwrap();
    assert_eq!(charge(&layer, "k", &Charges::free()).await.headers["x-attempt"], "3");
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_lease_ran_out_is_in_flight_for_everybody_where_its_handler_still_runs() {
    for (policy, wait) in [(OnAbandoned::Rerun, None), (OnAbandoned::Rerun, Some(LEASE)), (OnAbandoned::Refuse, None)] {
        let (charges, (store, layer)) = (Charges::held(), watched());
        let layer = layer.on_abandoned(policy);
        let layer = if let Some(wait) = wait { layer.wait(wait) } else { layer };
        store.set(Operation::Renew, Gate::BeforeEffect);
        let first = charges.begin(charge(&layer, "k", &charges)).await;
        sleep(2 * LEASE).await;
        assert!(matches!(state(&store).await, State::Abandoned { .. }));

        assert_eq!(charge(&layer, "k", &charges).await.problem(), "in-flight");
        assert_eq!(layer.settle(&record("k"), &Response::default()).await.unwrap(), Settled::InFlight);
        assert_eq!(layer.release(&record("k")).await.unwrap(), Settled::InFlight);

        store.set(Operation::Renew, Gate::Open);
        sleep(LEASE).await;
        assert!(matches!(state(&store).await, State::InFlight { .. }), "it is renewed as soon as that works again");
        assert_eq!(first.end().await.status, StatusCode::CREATED);
        assert_eq!(charges.runs.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_keeps_an_unsettled_key_for_as_long_as_its_own_layer_says() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let rerun = layer.retention(LEASE);
    let refuse = rerun.clone().on_abandoned(OnAbandoned::Refuse);
    // The forgetful layer is the first at work, and starts the task that renews for both.
    let forgetful = charges.begin(charge(&rerun, "other", &charges)).await;
    let careful = charges.begin(charge(&refuse, "k", &charges)).await;
    store.reach(Operation::Renew, 6).await;

    store.set(Operation::Renew, Gate::BeforeEffect);
    sleep(4 * LEASE).await;

    assert!(matches!(state(&store).await, State::Abandoned { .. }));
    for run in [forgetful, careful] {
        assert_eq!(run.end().await.status, StatusCode::CREATED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_part_of_the_store_that_hangs_costs_the_keys_of_the_others_no_lease() {
    const HUNG: usize = 3000;
    let (store, layer) = watched();
    store.hangs_in_part.store(true, Ordering::SeqCst);
    let mut keys: Vec<_> = (0..HUNG).map(|run| format!("part-{run}")).collect();
    keys.push("k".to_owned());
    let runs: Vec<_> =
        keys.iter().map(|key| tokio::spawn(call(&layer, key, async |_| std::future::pending().await))).collect();

    for _ in 0..120 {
        sleep(Duration::from_millis(250)).await;
        assert!(matches!(state(&store).await, State::InFlight { .. }), "{:?}", state(&store).await);
    }
    runs.into_iter().for_each(|run| run.abort());
}

#[tokio::test(start_paused = true)]
async fn the_shortest_lease_is_kept_by_a_handler_that_takes_its_time() {
    const SHORTEST: Duration = Duration::from_millis(100);
    let (charges, store) = (Charges::held(), Watched::new());
    let [here, there] = [(); 2].map(|()| IdempotencyLayer::new(Arc::clone(&store)).lease(SHORTEST));
    let first = charges.begin(charge(&here, "k", &charges)).await;
    for _ in 0..50 {
        sleep(SHORTEST / 5).await;
        assert_eq!(charge(&there, "k", &charges).await.problem(), "in-flight");
    }
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_was_interrupted_is_remembered_for_a_minute_however_short_the_retention_is() {
    let (_, layer) = watched();
    let layer = layer.retention(Duration::from_secs(1)).on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    sleep(Duration::from_secs(59)).await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.headers["x-attempt"], "2");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_run_is_remembered_for_ten_leases_however_short_the_retention_is() {
    let lease = Duration::from_secs(30);
    let layer = IdempotencyLayer::new(MemoryStore::new())
        .lease(lease)
        .retention(Duration::from_secs(1))
        .on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    sleep(10 * lease - Duration::from_secs(1)).await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.headers["x-attempt"], "2");
}
