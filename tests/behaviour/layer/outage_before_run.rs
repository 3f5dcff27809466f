//! The store fails before the handler runs: the request is rejected, and its key is not left blocked.
//!
//! A failed claim may still have taken effect, so the layer keeps trying to undo it. A store that panics is treated as
//! unavailable.

use support::prelude::*;
use tower_idempotency::Purge;

const SOON: Duration = Duration::from_millis(50);

fn fail(store: &Faulty<MemoryStore>, operation: Operation, fault: Fault, times: usize) {
    (0..times).for_each(|_| store.fail_next(operation, fault));
}

/// Lets the first of the next two claims find the record, and the second one fail, which was to take it over.
fn fail_takeover(store: &Faulty<MemoryStore>, fault: Fault) {
    store.fail_next(Operation::Claim, Fault::DelayBefore(Duration::ZERO));
    store.fail_next(Operation::Claim, fault);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_cannot_be_claimed_is_refused_and_its_retry_runs_as_attempt_1() {
    for http in Http::each() {
        for fault in [Fault::BeforeEffect, Fault::HangBefore] {
            let (runs, (store, layer)) = (Runs::default(), faulty());
            let handler = |seen: Seen| reply(Response::builder(), seen.attempt().to_string());
            let server = guard(&layer.store_timeout(SOON), &runs, handler).await;
            store.fail_next(Operation::Claim, fault);

            assert_eq!(http.pay(&server, "k").await.problem(), "store-unavailable");
            assert_eq!((runs.total(), store.inner().len()), (0, 0));

            let (first, _) = twice(|| http.pay(&server, "k")).await;
            assert_eq!((&first.body[..], runs.total()), (&b"1"[..], 1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn where_requests_proceed_without_a_store_they_run_unprotected_and_are_told() {
    for http in Http::each() {
        let (store, layer) = faulty();
        let layer = layer.on_outage(OnOutage::Proceed).scope(|_| Some("tenant".into()));
        let handler = post(async |attempt: Attempt| {
            let (scope, key) = (attempt.scope().as_str(), attempt.key().as_str());
            format!("{scope} {key} {} {}", attempt.number(), attempt.is_protected())
        });
        let server = serve(Router::new().route("/pay", handler).layer(layer)).await;
        store.fail_all(Operation::Claim, Fault::BeforeEffect);

        for _ in 0..2 {
            let answer = http.pay(&server, "k").await;
            assert_eq!((answer.is_replay(), &answer.body[..]), (false, &b"tenant k 1 false"[..]));
        }
        store.heal();
        assert_eq!(http.pay(&server, "k").await.body, "tenant k 1 true");
    }
}

#[tokio::test]
async fn a_request_does_not_proceed_where_the_store_has_said_that_an_earlier_run_was_interrupted() {
    let asked = Runs::default();
    let counted = asked.clone();
    let ask = OnAbandoned::ask(move |_| {
        counted.count();
        std::future::ready(Verdict::Rerun)
    });
    for (policy, questions) in [(OnAbandoned::Rerun, 0), (ask, 1)] {
        let (charges, (store, layer)) = (Charges::free(), faulty());
        let layer = layer.on_outage(OnOutage::Proceed).on_abandoned(policy);
        interrupt(&layer, "k").await;
        fail_takeover(&store, Fault::BeforeEffect);

        assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
        assert_eq!((charges.runs.total(), asked.total()), (0, 0), "the handler would not be told");

        assert_eq!(charge(&layer, "k", &charges).await.headers["x-attempt"], "2");
        assert_eq!(asked.total(), questions);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_does_not_proceed_beside_the_run_that_it_waited_for() {
    let (charges, (store, layer)) = (Charges::held(), faulty());
    let layer = layer.on_outage(OnOutage::Proceed).wait(SOON);
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    // The second claim comes when the wait is over.
    fail_takeover(&store, Fault::BeforeEffect);

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");

    assert_eq!(charges.runs.total(), 1);
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

#[tokio::test]
async fn a_waiter_whose_looks_at_the_store_fail_gets_a_response_in_the_end() {
    for fault in [Fault::BeforeEffect, Fault::HangBefore] {
        let (charges, (store, here)) = (Charges::held(), faulty());
        let there = IdempotencyLayer::new(Arc::clone(&store)).store_timeout(SOON).wait(PATIENCE);
        let first = charges.begin(charge(&here, "k", &charges)).await;
        fail(&store, Operation::Lookup, fault, 3);

        let waiter = tokio::spawn(charge(&there, "k", &charges));
        eventually(|| store.calls(Operation::Lookup) >= 3).await;
        let first = first.end().await;

        let waited = waiter.await.unwrap();
        assert_eq!((waited.is_replay(), waited.body), (true, first.body));
    }
}

#[tokio::test]
async fn a_full_store_refuses_new_keys_and_still_replays_the_others() {
    let (charges, layer) = (Charges::free(), IdempotencyLayer::new(MemoryStore::new().max_records(1)));
    charge(&layer, "a", &charges).await;
    assert_eq!(charge(&layer, "b", &charges).await.problem(), "store-full");
    assert!(charge(&layer, "a", &charges).await.is_replay());
    assert_eq!(charges.runs.total(), 1);
}

#[tokio::test]
async fn a_record_that_cannot_be_read_runs_nothing_even_where_requests_proceed_without_a_store() {
    for policy in [OnOutage::Refuse, OnOutage::Proceed] {
        let (charges, store) = (Charges::free(), Watched::new());
        let layer = IdempotencyLayer::new(Arc::clone(&store)).on_outage(policy);
        charge(&layer, "k", &charges).await;
        store.is_damaged.store(true, std::sync::atomic::Ordering::SeqCst);
        assert_eq!(charge(&layer, "k", &charges).await.problem(), "record-damaged");
        assert_eq!(charges.runs.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_whose_store_hangs_fails_in_the_end() {
    let (store, _) = faulty();
    store.fail_next(Operation::Purge, Fault::HangBefore);
    let purged = timeout(Duration::from_secs(3600), Purge::new(store).run()).await.expect("it ends");
    assert!(purged.unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_stands_without_a_word_is_released_when_the_store_is_back() {
    for policy in [OnAbandoned::Rerun, OnAbandoned::Refuse] {
        for (claimed, released) in [
            (Fault::AfterEffect, Fault::BeforeEffect),
            (Fault::HangAfter, Fault::BeforeEffect),
            (Fault::AfterEffect, Fault::HangBefore),
        ] {
            let (charges, (store, layer)) = (Charges::free(), faulty());
            let layer = layer.on_abandoned(policy.clone());
            store.fail_next(Operation::Claim, claimed);
            fail(&store, Operation::Release, released, 3);

            assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");

            let answer = retry(|| charge(&layer, "k", &charges)).await;
            assert_eq!(answer.headers["x-attempt"], "1", "{policy:?} {claimed:?} {released:?}");
            assert!(charge(&layer, "k", &charges).await.is_replay());
            assert_eq!(charges.runs.total(), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_failed_claim_is_given_up_once_its_lease_has_ended() {
    let (store, layer) = faulty();
    let layer = layer.lease(PATIENCE).on_abandoned(OnAbandoned::Rerun);
    store.fail_next(Operation::Claim, Fault::AfterEffect);
    store.fail_all(Operation::Release, Fault::BeforeEffect);
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "store-unavailable");

    assert_eq!([layer.drain(PATIENCE - SOON).await, layer.drain(PATIENCE / 2).await], [1, 0]);
    let releases = store.calls(Operation::Release);
    sleep(PATIENCE).await;
    assert_eq!(store.calls(Operation::Release), releases);
}

#[tokio::test(start_paused = true)]
async fn a_key_under_which_nothing_ran_is_never_said_to_be_unknown() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.lease(Duration::from_secs(1)).on_abandoned(OnAbandoned::Refuse);
    fail(&store, Operation::Release, Fault::BeforeEffect, 16);
    // A retry fails too.
    for fault in [Fault::AfterEffect, Fault::BeforeEffect] {
        store.fail_next(Operation::Claim, fault);
        assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    }

    // For many leases, and beyond the time at which the release works.
    while store.calls(Operation::Release) < 17 {
        let answer = charge(&layer, "k", &charges).await;
        assert!(answer.status == StatusCode::CREATED || answer.problem() == "in-flight", "nothing ran: {answer:?}");
        sleep(Duration::from_millis(250)).await;
    }
    assert_eq!(retry(|| charge(&layer, "k", &charges)).await.headers["x-attempt"], "1");
}

#[tokio::test(start_paused = true)]
async fn after_an_outage_under_load_every_key_is_free_under_which_nothing_ran() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.on_abandoned(OnAbandoned::Refuse);
    store.fail_all(Operation::Claim, Fault::HangAfter);
    store.fail_all(Operation::Release, Fault::HangBefore);
    let keys: Vec<_> = (0..5000).map(|number| format!("k{number}")).collect();
    let refused = join_all(keys.iter().map(|key| charge(&layer, key, &charges))).await;
    assert!(refused.iter().all(|answer| answer.problem() == "store-unavailable"));
    assert_eq!(store.inner().len(), keys.len(), "each claim stands");

    store.heal();

    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert!(store.inner().is_empty(), "{} keys are blocked", store.inner().len());
}

#[tokio::test(start_paused = true)]
async fn a_takeover_that_stands_without_a_word_is_abandoned_again_when_the_store_is_back() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    fail_takeover(&store, Fault::AfterEffect);
    fail(&store, Operation::Renew, Fault::BeforeEffect, 3);

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");

    let answer = retry(|| charge(&layer, "k", &charges)).await;
    assert_eq!(answer.headers["x-attempt"], "3", "an earlier run may have had its effect");
    assert_eq!(charges.runs.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_a_failed_claim_is_given_back_also_where_its_request_proceeded() {
    for (policy, status) in [(OnOutage::Refuse, 503), (OnOutage::Proceed, 201)] {
        let (charges, (store, layer)) = (Charges::free(), faulty());
        store.fail_next(Operation::Claim, Fault::AfterEffect);
        fail(&store, Operation::Release, Fault::BeforeEffect, 3);
        let layer = layer.on_outage(policy);
        assert_eq!(charge(&layer, "k", &charges).await.status, status);
        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert!(store.inner().is_empty(), "the record is gone");
    }
}

/// As [`faulty`], on a store that can panic.
fn watched() -> (Arc<Watched>, IdempotencyLayer<Arc<Watched>>) {
    let store = Watched::new();
    (Arc::clone(&store), IdempotencyLayer::new(store).lease(20 * PATIENCE))
}

#[tokio::test]
async fn a_panic_in_a_claim_is_a_503_and_leaves_the_key_free() {
    for moment in [Gate::PanicBefore, Gate::PanicAfter] {
        let (charges, (store, layer)) = (Charges::free(), watched());
        store.panic_next(Operation::Claim, moment, 1);
        assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
        assert_eq!(charges.runs.total(), 0);
        assert_eq!(retry(|| charge(&layer, "k", &charges)).await.headers["x-attempt"], "1");

        let layer = layer.on_outage(OnOutage::Proceed);
        store.panic_next(Operation::Claim, moment, 1);
        assert_eq!(charge(&layer, "another", &charges).await.status, StatusCode::CREATED);
        assert!(store.is_through());
    }
}

#[tokio::test]
async fn a_panic_in_a_renewal_ends_neither_the_renewals_nor_the_run() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    store.panic_next(Operation::Renew, Gate::PanicBefore, 3);
    let layer = layer.lease(Duration::from_millis(300));
    let first = charges.begin(charge(&layer, "k", &charges)).await;

    store.reach_end(Operation::Renew, 3).await;
    assert!(store.is_through());

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "in-flight");
    assert_eq!(first.end().await.body, "charge 1");
    assert!(charge(&layer, "k", &charges).await.is_replay());
}

#[tokio::test]
async fn a_panic_in_a_completion_or_a_release_does_not_reach_the_client_and_is_made_good_later() {
    for moment in [Gate::PanicBefore, Gate::PanicAfter] {
        let (charges, (store, layer)) = (Charges::free(), watched());
        store.panic_next(Operation::Complete, moment, 3);
        store.panic_next(Operation::Release, moment, 2);
        let busy = call(&layer, "b", async |_| Ok(Response::builder().status(503).body(Full::from("busy")).unwrap()));

        let first = charge(&layer, "a", &charges).await;
        assert_eq!((first.is_replay(), &first.body[..]), (false, &b"charge 1"[..]));
        assert_eq!(busy.await.unwrap().body, "busy");

        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert!(store.is_through());
        let replay = charge(&layer, "a", &charges).await;
        assert_eq!((replay.is_replay(), replay.body), (true, first.body));
        assert_eq!(charge(&layer, "b", &charges).await.headers["x-attempt"], "1");
    }
}

#[tokio::test]
async fn a_panic_as_a_failed_run_gives_its_lease_back_does_not_hide_the_failure() {
    let (store, layer) = watched();
    store.panic_next(Operation::Renew, Gate::PanicBefore, 1);
    interrupt(&layer, "k").await;
    assert!(store.is_through());
}

#[tokio::test]
async fn a_panic_in_a_look_does_not_reach_a_waiter() {
    let (charges, (store, here)) = (Charges::held(), watched());
    let there = IdempotencyLayer::new(Arc::clone(&store)).wait(PATIENCE);
    let first = charges.begin(charge(&here, "k", &charges)).await;
    store.panic_next(Operation::Lookup, Gate::PanicBefore, 3);
    let waiter = tokio::spawn(charge(&there, "k", &charges));

    eventually(|| store.is_through() || waiter.is_finished()).await;

    assert_eq!(first.end().await.body, "charge 1");
    assert!(waiter.await.expect("an answer, and no panic").is_replay());
}

#[tokio::test]
async fn a_panic_as_an_operator_settles_a_key_is_an_error_and_can_be_repeated() {
    let (store, layer) = watched();
    interrupt(&layer, "k").await;
    let settle = async || layer.settle(&record("k"), &Response::new("settled".into())).await;
    for operation in [Operation::Lookup, Operation::Complete] {
        store.panic_next(operation, Gate::PanicBefore, 1);
        let failed = settle().await.expect_err("a store that panics");
        assert!(failed.is_unavailable(), "{operation:?}: {failed:?}");
    }

    let _ = settle().await.unwrap();
    assert_eq!(charge(&layer, "k", &Charges::free()).await.body, "settled");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_purge_is_told_and_the_purge_goes_on() {
    let store = Watched::new();
    store.panic_next(Operation::Purge, Gate::PanicBefore, 2);
    assert!(Purge::new(Arc::clone(&store)).run().await.expect_err("a store that panics").is_unavailable());

    let purge = Purge::new(Arc::clone(&store)).every(Duration::from_secs(1)).spawn();
    eventually(|| purge.status().last_error.is_some()).await;
    eventually(|| purge.status().last_error.is_none()).await;
    assert!(store.is_through());
}
