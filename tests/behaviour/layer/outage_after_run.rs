//! The store fails after the handler has run: the client gets the response, and no duplicate runs.

use std::future::ready;

use support::prelude::*;

const SHORT: Duration = Duration::from_millis(300);

/// How many answers may wait in full for a store that is down.
const IN_FULL: usize = 1024;

/// As [`faulty`], with leases and calls that end soon. In memory, since another store could not answer in time.
fn hasty() -> (Arc<Faulty<MemoryStore>>, IdempotencyLayer<Arc<Faulty<MemoryStore>>>) {
    let (store, layer) = faulty();
    (store, layer.lease(SHORT).store_timeout(Duration::from_millis(50)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_cannot_be_stored_is_given_and_stored_when_the_store_is_back() {
    for http in Http::each() {
        for fault in [Fault::BeforeEffect, Fault::HangBefore] {
            let (charges, (store, layer)) = (Charges::free(), hasty());
            let server = serve(pay(&charges, &layer)).await;
            store.fail_all(Operation::Complete, fault);

            let first = http.pay(&server, "k").await;
            assert_eq!((first.status, &first.body[..]), (StatusCode::CREATED, &b"charge 1"[..]));

            // For longer than the lease, which is renewed after each third of it.
            while store.calls(Operation::Renew) < 7 {
                assert_eq!(http.pay(&server, "k").await.problem(), "in-flight");
            }
            assert_eq!(layer.drain(PATIENCE).now_or_never(), None, "the answer is not stored yet");
            store.heal();

            assert_eq!(layer.drain(PATIENCE).await, 0);
            let replay = http.pay(&server, "k").await;
            assert_eq!((replay.is_replay(), replay.body), (true, first.body));
            assert_eq!(charges.runs.total(), 1);
        }
    }
}

#[tokio::test]
async fn a_response_that_was_stored_without_a_word_is_replayed_and_does_not_run_again() {
    for fault in [Fault::AfterEffect, Fault::HangAfter] {
        let (charges, (store, layer)) = (Charges::free(), hasty());
        store.fail_all(Operation::Complete, fault);

        let (first, retry) = twice(|| charge(&layer, "k", &charges)).await;
        store.heal();

        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_eq!((first.body, charge(&layer, "k", &charges).await.body), (retry.body.clone(), retry.body));
        assert_eq!(charges.runs.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_has_more_time_for_a_large_response() {
    let (store, layer) = hasty();
    store.fail_all(Operation::Complete, Fault::DelayBefore(Duration::from_secs(2)));
    let large = Bytes::from(vec![b'x'; 2 << 20]);
    let layer = layer.response_limit(large.len());
    for _ in 0..2 {
        let body = large.clone();
        let answer = call(&layer, "k", move |_| ready(Ok(Response::new(Full::from(body.clone()))))).await.unwrap();
        assert_eq!((answer.body.len(), layer.drain(PATIENCE).await), (large.len(), 0));
    }
    assert_eq!(store.calls(Operation::Complete), 1);
}

/// Lets the store forget the key `k`, as a server does that failed over to a replica which never heard of the claim.
async fn forget(store: &MemoryStore) {
    let claim = store.lookup(&record("k")).await.unwrap().unwrap();
    assert_eq!(store.release(&record("k"), claim.token).await.unwrap(), Fenced::Applied);
}

#[tokio::test]
async fn a_response_is_stored_though_the_store_forgot_that_its_request_ran_and_was_down() {
    let (charges, (store, layer)) = (Charges::held(), hasty());
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    forget(store.inner()).await;
    store.fail_next(Operation::Complete, Fault::BeforeEffect);

    let first = first.end().await;
    assert_eq!((first.status, layer.drain(PATIENCE).await), (StatusCode::CREATED, 0));
    let retry = charge(&layer, "k", &charges).await;
    assert_eq!((retry.is_replay(), retry.body), (true, first.body));
}

#[tokio::test]
async fn a_retry_is_told_of_a_run_that_failed_though_the_store_forgot_that_it_ran() {
    let (charges, (store, layer)) = (Charges::free(), hasty());
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    let failing = call(&layer, "k", move |_| {
        let store = Arc::clone(&store);
        async move {
            forget(store.inner()).await;
            Err("the gateway did not answer")
        }
    });
    failing.await.unwrap_err();

    assert_eq!(charge(&layer, "k", &charges).await.headers["x-attempt"], "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_leaves_only_after_it_is_stored() {
    for http in Http::each() {
        for fault in [Fault::DelayBefore(SHORT), Fault::DelayAfter(SHORT)] {
            let (charges, (store, layer)) = (Charges::free(), faulty());
            let server = serve(pay(&charges, &layer.store_timeout(PATIENCE))).await;
            store.fail_all(Operation::Complete, fault);

            let (first, at_once) = twice(|| http.pay(&server, "k")).await;

            assert_eq!((at_once.body, charges.runs.total()), (first.body, 1));
        }
    }
}

#[tokio::test]
async fn a_key_that_cannot_be_released_is_released_when_the_store_is_back() {
    for fault in [Fault::BeforeEffect, Fault::AfterEffect, Fault::HangBefore, Fault::HangAfter] {
        let (charges, (store, layer)) = (Charges::free(), hasty());
        store.fail_next(Operation::Release, fault);
        store.fail_next(Operation::Release, fault);
        let busy = call(&layer, "k", async |_| Ok(Response::builder().status(503).body(Full::from("busy")).unwrap()));

        assert_eq!(busy.await.unwrap().body, "busy");

        assert_eq!(retry(|| charge(&layer, "k", &charges)).await.headers["x-attempt"], "1", "{fault:?}");
        assert!(charge(&layer, "k", &charges).await.is_replay());
    }
}

#[tokio::test]
async fn a_failed_handler_blocks_its_key_for_the_lease_at_most_if_the_store_is_down_too() {
    let (charges, (store, layer)) = (Charges::free(), hasty());
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    store.fail_all(Operation::Renew, Fault::HangBefore);
    interrupt(&layer, "k").await;
    assert_eq!(retry(|| charge(&layer, "k", &charges)).await.headers["x-attempt"], "2");
}

#[tokio::test(start_paused = true)]
async fn any_number_of_clients_get_responses_while_the_store_takes_no_response_and_nothing_runs_again() {
    const BEYOND: usize = 10;
    let (charges, store) = (Charges::free(), Arc::new(Faulty::new(MemoryStore::new())));
    let layer = IdempotencyLayer::new(Arc::clone(&store));
    // Once it is back, there is room again for answers in full.
    for outage in 1..=2 {
        store.fail_all(Operation::Complete, Fault::BeforeEffect);
        let keys: Vec<_> = (0..IN_FULL + BEYOND).map(|number| format!("k-{outage}-{number}")).collect();
        for key in &keys {
            assert_eq!(charge(&layer, key, &charges).await.status, StatusCode::CREATED, "{key}");
        }
        // For longer than the lease.
        sleep(Duration::from_secs(60)).await;
        assert_eq!(charge(&layer, &keys[IN_FULL + 1], &charges).await.problem(), "in-flight");
        store.heal();
        assert_eq!(layer.drain(PATIENCE).await, 0);

        let retries = join_all(keys.iter().map(|key| charge(&layer, key, &charges))).await;
        let (replayed, others): (Vec<_>, Vec<_>) = retries.iter().partition(|retry| retry.is_replay());
        assert_eq!((replayed.len(), others.len()), (IN_FULL, BEYOND));
        others.into_iter().for_each(assert_done_but_not_replayable);
        assert_eq!(charges.runs.total(), outage * keys.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_that_the_store_rejects_is_given_and_kept_as_done_whenever_it_does() {
    let (taken, down) = (Fault::DelayBefore(Duration::ZERO), Fault::BeforeEffect);
    // At once; while the store is down for the second try, the first one to write less; and only when it is back.
    for faults in [&[][..], &[taken, down, down], &[down]] {
        let charges = Charges::free();
        // Takes no answer in full, but the fact that there was one.
        let longest = StoredResponse::not_replayable(StatusCode::CREATED).as_encoded().len();
        let store = Arc::new(Faulty::new(Watched::up_to(longest)));
        let layer = IdempotencyLayer::new(Arc::clone(&store));
        faults.iter().for_each(|fault| store.fail_next(Operation::Complete, *fault));

        let first = charge(&layer, "k", &charges).await;
        assert_eq!((first.status, &first.body[..]), (StatusCode::CREATED, &b"charge 1"[..]));

        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_done_but_not_replayable(&charge(&layer, "k", &charges).await);
        assert_eq!(charges.runs.total(), 1);
    }
}
