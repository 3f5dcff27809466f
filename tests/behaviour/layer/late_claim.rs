//! Claims over a slow network: the reply is late, the claim takes effect after its timeout, or the driver repeats it.
//!
//! The handler runs only while its lease is valid. These tests use Tokio's paused clock.

use std::sync::atomic::Ordering;

use support::prelude::*;
use tokio::{sync::watch, task::JoinHandle};

const LEASE: Duration = Duration::from_secs(3);

/// Two layers over one store, as if in two processes.
fn two(store: &Arc<Watched>) -> [IdempotencyLayer<Arc<Watched>>; 2] {
    [(); 2].map(|()| IdempotencyLayer::new(Arc::clone(store)).lease(LEASE).store_timeout(10 * LEASE))
}

/// Sends a request whose claim is made at once, but whose answer waits until the gate is opened.
async fn claim_late(
    store: &Watched,
    layer: &IdempotencyLayer<Arc<Watched>>,
    charges: &Charges,
) -> (JoinHandle<Answer>, watch::Sender<Gate>) {
    let gate = store.hold_next(Operation::Claim, Gate::AfterEffect);
    let request = tokio::spawn(charge(layer, "k", charges));
    store.reach(Operation::Claim, 1).await;
    (request, gate)
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_returns_after_a_third_of_its_lease_is_renewed_before_the_handler_runs() {
    for late in [LEASE / 2, 2 * LEASE] {
        let (charges, store) = (Charges::held(), Watched::new());
        let [layer, _] = two(&store);
        let (request, answer) = claim_late(&store, &layer, &charges).await;
        let renewing = store.hold_next(Operation::Renew, Gate::BeforeEffect);
        sleep(late).await;

        answer.send_replace(Gate::Open);
        store.reach(Operation::Renew, 1).await;
        assert_eq!(charges.runs.total(), 0, "not before the lease is confirmed");
        renewing.send_replace(Gate::Open);
        charges.runs.reach(1).await;
        let state = store.inner.lookup(&record("k")).await.unwrap().unwrap().state;
        assert!(matches!(state, State::InFlight { lease_left } if lease_left > 2 * LEASE / 3), "{state:?}");

        charges.let_go(1);
        assert_eq!(request.await.unwrap().headers["x-attempt"], "1");
        assert!(charge(&layer, "k", &charges).await.is_replay());
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_returns_in_time_is_not_renewed_before_the_handler_runs() {
    let (charges, store) = (Charges::held(), Watched::new());
    let [layer, _] = two(&store);
    let (request, answer) = claim_late(&store, &layer, &charges).await;
    sleep(LEASE / 4).await;

    answer.send_replace(Gate::Open);
    charges.runs.reach(1).await;

    assert_eq!(store.calls(Operation::Renew), 0);
    charges.let_go(1);
    assert_eq!(request.await.unwrap().status, StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_returns_after_another_one_took_it_over_runs_nothing() {
    for is_answered in [false, true] {
        let (charges, store) = (Charges::held(), Watched::new());
        let [here, there] = two(&store).map(|layer| layer.on_abandoned(OnAbandoned::Rerun));
        let (late, answer) = claim_late(&store, &here, &charges).await;
        sleep(2 * LEASE).await;
        let owner = charges.begin(charge(&there, "k", &charges)).await;

        let (late, owner) = if is_answered {
            let owner = owner.end().await;
            answer.send_replace(Gate::Open);
            (late.await.unwrap(), owner)
        } else {
            answer.send_replace(Gate::Open);
            (late.await.unwrap(), owner.end().await)
        };

        assert_eq!(owner.headers["x-attempt"], "2");
        match is_answered {
            true => assert_eq!((late.is_replay(), late.body), (true, owner.body)),
            false => assert_eq!(late.problem(), "in-flight"),
        }
        assert_eq!(charges.runs.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_whose_confirmation_is_late_too_is_confirmed_again() {
    let (charges, store) = (Charges::held(), Watched::new());
    let [here, there] = two(&store);
    let (late, answer) = claim_late(&store, &here, &charges).await;
    sleep(LEASE / 2).await;
    let confirmed = store.hold_next(Operation::Renew, Gate::AfterEffect);
    answer.send_replace(Gate::Open);
    store.reach(Operation::Renew, 1).await;
    sleep(2 * LEASE).await;
    let owner = tokio::spawn(charge(&there, "k", &charges));

    // Where the confirmation was given up meanwhile, the key may be held by the first request again, or be free.
    confirmed.send_replace(Gate::Open);
    charges.runs.reach(1).await;
    sleep(LEASE).await;

    assert_eq!(charges.runs.total(), 1, "two runs of one key at a time");
    charges.let_go(2);
    let answers = [late.await.unwrap(), owner.await.unwrap()];
    assert_eq!(answers.iter().filter(|answer| answer.status == StatusCode::CREATED).count(), 1, "{answers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_late_claim_that_cannot_be_confirmed_is_refused_and_runs_nothing() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.lease(LEASE).store_timeout(10 * LEASE);
    store.fail_next(Operation::Claim, Fault::DelayAfter(LEASE / 2));
    store.fail_all(Operation::Renew, Fault::BeforeEffect);

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    assert_eq!(charges.runs.total(), 0);
    store.heal();
    assert_eq!(retry(|| charge(&layer, "k", &charges)).await.body, "charge 1");
}

#[tokio::test(start_paused = true)]
async fn a_claim_whose_confirmations_are_all_late_is_refused_after_the_store_timeout() {
    let charges = Charges::free();
    let (store, layer) = faulty();
    let layer = layer.lease(LEASE).store_timeout(2 * LEASE);
    store.fail_next(Operation::Claim, Fault::DelayAfter(LEASE / 3));
    store.fail_all(Operation::Renew, Fault::DelayAfter(LEASE / 3));

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    assert_eq!((charges.runs.total(), store.calls(Operation::Renew)), (0, 6));
    assert_eq!(retry(|| charge(&layer, "k", &charges)).await.headers["x-attempt"], "1");
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_is_carried_out_after_it_was_given_up_is_freed_whenever_the_store_lets_it() {
    for is_down in [false, true] {
        let (charges, store) = (Charges::free(), Arc::new(Faulty::new(Watched::default())));
        let layer = IdempotencyLayer::new(Arc::clone(&store)).on_abandoned(OnAbandoned::Refuse);
        let records = &store.inner().inner;
        store.inner().claims_late.store(true, Ordering::SeqCst);

        assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
        assert!(records.is_empty(), "not yet carried out");
        if is_down {
            sleep(Duration::from_secs(1)).await;
            store.fail_all(Operation::Release, Fault::BeforeEffect);
            sleep(Duration::from_secs(60)).await;
            assert_eq!(records.len(), 1, "carried out meanwhile");
            store.heal();
        }
        // Beyond the moment at which it is carried out, and the next look for it.
        sleep(Duration::from_secs(20)).await;

        assert!(records.is_empty(), "the claim of nobody is gone");
        assert_eq!(charge(&layer, "k", &charges).await.status, StatusCode::CREATED);
    }
}

/// The claim arrives after 17 s, between the looks after 15 s and after 20 s.
#[tokio::test(start_paused = true)]
async fn a_drain_frees_a_claim_that_has_arrived_since_the_last_look_even_while_it_waits_for_a_run() {
    for (on_abandoned, drained_after) in [(OnAbandoned::Refuse, 18), (OnAbandoned::Rerun, 16)] {
        let (store, slow, start) = (Watched::new(), Charges::held(), Instant::now());
        let layer = IdempotencyLayer::new(Arc::clone(&store)).on_abandoned(on_abandoned);
        store.claims_late.store(true, Ordering::SeqCst);
        assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "store-unavailable");
        tokio::spawn(charge(&layer, "slow", &slow));
        let after = |seconds| tokio::time::sleep_until(start + Duration::from_secs(seconds));
        let draining = after(drained_after).then(|()| layer.drain(Duration::from_secs(60)));
        let (left, ()) = tokio::join!(draining, after(18).map(|()| slow.let_go(1)));

        assert_eq!((left, start.elapsed().as_secs()), (0, 18));
        assert_eq!(store.inner.lookup(&record("k")).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_claim_that_was_not_found_delays_a_drain_by_a_second_at_most() {
    let (store, layer) = faulty();
    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "store-unavailable");
    sleep(Duration::from_secs(1)).await;
    store.fail_all(Operation::Release, Fault::BeforeEffect);
    let start = Instant::now();
    assert_eq!((layer.drain(Duration::from_secs(60)).await, start.elapsed()), (0, Duration::from_secs(1)));
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_the_driver_repeats_runs_or_settles_its_key_once() {
    let (charges, store) = (Charges::free(), Watched::new());
    let layer = IdempotencyLayer::new(Arc::clone(&store)).on_abandoned(OnAbandoned::Refuse);
    interrupt(&layer, "abandoned").await;
    store.claims_twice.store(true, Ordering::SeqCst);

    twice(|| charge(&layer, "k", &charges)).await;
    let answer = Response::builder().status(402).body(Bytes::from("no charge was made")).unwrap();
    assert_eq!(layer.settle(&record("abandoned"), &answer).await.unwrap(), Settled::Done);
    assert_eq!(charge(&layer, "abandoned", &charges).await.status, StatusCode::PAYMENT_REQUIRED);
    assert_eq!(charges.runs.total(), 1);
}
