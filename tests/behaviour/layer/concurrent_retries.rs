//! Duplicates of a request that is in flight never start a second run. They get 409, or wait for the response.
//!
//! A waiting duplicate is woken if the run is in the same process, and otherwise polls the store.

use futures_util::stream::FuturesUnordered;
use support::prelude::*;
use tokio::sync::Barrier;

const WAITERS: usize = 50;

/// A layer whose requests wait, and its store.
fn watched() -> (Arc<Watched>, IdempotencyLayer<Arc<Watched>>) {
    let store = Watched::new();
    (Arc::clone(&store), IdempotencyLayer::new(store).wait(PATIENCE))
}

#[tokio::test(flavor = "multi_thread")]
async fn of_64_requests_at_once_one_runs_and_the_others_get_409_or_its_response() {
    for http in Http::each() {
        // On a busy machine, the claims can take longer than the default timeout.
        let server = counting(fresh_store(), |layer| layer.store_timeout(PATIENCE)).await;
        for round in 1..=rounds(250) {
            let barrier = Barrier::new(64);
            let key = format!("k-{round}");
            let answers = join_all((0..64).map(|_| async {
                barrier.wait().await;
                http.pay(&server, &key).await
            }));
            let answers = answers.await;

            assert_eq!(server.runs.total(), round);
            let (ok, refused): (Vec<_>, Vec<_>) =
                answers.iter().partition(|answer| answer.status == StatusCode::CREATED);
            assert_eq!(ok.iter().filter(|answer| !answer.is_replay()).count(), 1);
            assert!(ok.iter().all(|answer| answer.body == format!("run {round} of {{}}")));
            assert!(refused.iter().all(|answer| answer.problem() == "in-flight"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_while_the_first_request_runs_gets_409_with_retry_after() {
    for http in Http::each() {
        // At once, or when its wait is over.
        for wait in [None, Some(Duration::from_millis(50))] {
            let (charges, layer) = (Charges::held(), IdempotencyLayer::new(fresh_store()));
            let layer = if let Some(wait) = wait { layer.wait(wait) } else { layer };
            let server = serve(pay(&charges, &layer)).await;

            let first = charges.begin(http.pay(&server, "k")).await;
            assert_eq!(http.pay(&server, "k").await.problem(), "in-flight");
            assert_eq!(http.post(&server, "/pay", "k", "other").await.problem(), "key-reused");

            assert_eq!(first.end().await.status, StatusCode::CREATED);
            assert!(http.pay(&server, "k").await.is_replay());
            assert_eq!(charges.runs.total(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_in_the_same_process_are_woken_and_get_the_one_response() {
    for http in Http::each() {
        let (charges, (store, layer)) = (Charges::held(), watched());
        let server = serve(pay(&charges, &layer)).await;

        let all = join_all((0..=WAITERS).map(|_| http.pay(&server, "k")));
        let end = async {
            store.reach(Operation::Claim, 1 + WAITERS).await;
            charges.let_go(1);
        };
        let (answers, ()) = tokio::join!(all, end);

        assert!(answers.iter().all(|answer| answer.status == StatusCode::CREATED && answer.body == "charge 1"));
        assert_eq!(answers.iter().filter(|answer| answer.is_replay()).count(), WAITERS);
        assert_eq!(charges.runs.total(), 1);
        // A waiter that found the first request at its end, before it could wait, looks once.
        let claims = store.calls(Operation::Claim);
        assert!(claims <= 1 + 2 * WAITERS, "{claims} claims");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_in_the_same_process_ask_the_store_nothing_while_they_wait() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let layer = layer.lease(Duration::from_millis(100));
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    let waiter = tokio::spawn(charge(&layer, "k", &charges));
    store.reach(Operation::Claim, 2).await;
    // Many times the longest pause of a waiter that polls, in renewals.
    store.reach(Operation::Renew, 20).await;

    assert_eq!((store.calls(Operation::Lookup), store.calls(Operation::Claim)), (0, 2));
    assert_eq!(first.end().await.body, waiter.await.unwrap().body);
}

#[tokio::test(start_paused = true)]
async fn waiters_get_the_response_at_once_from_the_first_of_them_that_claims_again() {
    let charges = Charges::held();
    let (store, layer) = watched();
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    let waiters = Vec::from_iter((0..WAITERS).map(|_| tokio::spawn(charge(&layer, "k", &charges))));
    sleep(Duration::from_secs(1)).await;

    let ended = Instant::now();
    first.end().await;
    assert!(join_all(waiters).await.into_iter().all(|answer| answer.unwrap().is_replay()));
    assert_eq!((ended.elapsed(), store.calls(Operation::Claim)), (Duration::ZERO, 1 + WAITERS + 1));
}

#[tokio::test(start_paused = true)]
async fn waiters_claim_together_once_the_first_of_them_has_found_a_blocked_key_or_no_replayable_response() {
    for problem in ["outcome-unknown", "not-replayable"] {
        let (store, layer) = watched();
        let layer = layer.response_limit(1);
        let handler = move |_| async move {
            sleep(Duration::from_secs(2)).await;
            if problem == "outcome-unknown" { Err("interrupted") } else { Ok(Response::new(Full::from("too long"))) }
        };
        let _first = tokio::spawn(call(&layer, "k", handler));
        store.reach_end(Operation::Claim, 1).await;
        let waiters = Vec::from_iter((0..WAITERS).map(|_| tokio::spawn(call(&layer, "k", handler))));
        store.reach_end(Operation::Claim, 1 + WAITERS).await;

        // Only the claim of the first waiter passes.
        drop(store.hold_next(Operation::Claim, Gate::Open));
        store.set(Operation::Claim, Gate::BeforeEffect);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(store.calls(Operation::Claim), 1 + 2 * WAITERS, "{problem}");

        store.set(Operation::Claim, Gate::Open);
        for answer in join_all(waiters).await {
            assert_eq!(answer.unwrap().unwrap().problem(), problem);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_that_find_a_new_owner_after_a_rejection_wait_for_it_again() {
    let charges = Charges::held();
    let (store, layer) = watched();
    let interrupted = |_| sleep(Duration::from_secs(2)).map(|()| Err("interrupted"));
    let _first = tokio::spawn(call(&layer, "k", interrupted));
    store.reach_end(Operation::Claim, 1).await;
    let waiters = Vec::from_iter((0..WAITERS).map(|_| tokio::spawn(charge(&layer, "k", &charges))));
    store.reach_end(Operation::Claim, 1 + WAITERS).await;
    drop(store.hold_next(Operation::Claim, Gate::Open));
    store.set(Operation::Claim, Gate::BeforeEffect);
    sleep(Duration::from_secs(3)).await;

    let token = take_over(&*store.inner, "k").await;
    store.set(Operation::Claim, Gate::Open);
    sleep(Duration::from_secs(3)).await;
    answer_as_owner(&*store.inner, "k", token, "settled").await;

    let answers = Vec::from_iter(join_all(waiters).await.into_iter().map(Result::unwrap));
    assert_eq!(answers.iter().filter(|answer| answer.body == "settled").count(), WAITERS - 1);
    assert_eq!(store.calls(Operation::Claim), 1 + 2 * WAITERS + 1);
    assert_eq!(charges.runs.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_hears_of_a_claim_before_its_owner_stops_asking_when_the_owner_knows() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let layer = layer.lease(Duration::from_millis(100));
    let answer_of_claim = store.hold_next(Operation::Claim, Gate::AfterEffect);
    let first = tokio::spawn(charge(&layer, "k", &charges));
    eventually(|| store.inner.len() == 1).await;
    let waiter = tokio::spawn(charge(&layer, "k", &charges));

    store.reach(Operation::Lookup, 1).await;
    drop(answer_of_claim);
    charges.runs.reach(1).await;
    let (asked, renewed) = (store.calls(Operation::Lookup), store.calls(Operation::Renew));
    store.reach(Operation::Renew, renewed + 20).await;
    let asked = store.calls(Operation::Lookup) - asked;
    charges.let_go(1);

    // One may have been on its way.
    assert!(asked <= 1, "{asked} more lookups");
    let waited = waiter.await.unwrap();
    assert_eq!((waited.is_replay(), waited.body), (true, first.await.unwrap().body));
}

#[tokio::test(flavor = "multi_thread")]
async fn of_the_waiters_for_a_request_that_executed_nothing_or_panicked_one_runs() {
    for http in Http::each() {
        for (panics, status, expected) in [(false, 503, "charge 2, attempt 1"), (true, 500, "charge 2, attempt 2")] {
            let (charges, (store, layer)) = (Charges::held(), watched());
            let layer = layer.on_abandoned(OnAbandoned::Rerun);
            let charged = charges.clone();
            let handler = post(async move |attempt: Attempt| {
                let (_, text) = charged.charge().await;
                if text == "charge 1" {
                    assert!(!panics, "the first run fails");
                    return (StatusCode::SERVICE_UNAVAILABLE, text);
                }
                (StatusCode::CREATED, format!("{text}, attempt {}", attempt.number()))
            });
            let server = Router::new().route("/pay", handler).layer(layer).layer(CatchPanicLayer::new());
            let server = serve(server).await;

            let all = join_all((0..=WAITERS).map(|_| http.pay(&server, "k")));
            let end = async {
                store.reach(Operation::Claim, 1 + WAITERS).await;
                charges.let_go(1);
                charges.runs.reach(2).await;
                charges.let_go(1);
            };
            let (answers, ()) = tokio::join!(all, end);

            let (failed, ok): (Vec<_>, Vec<_>) = answers.iter().partition(|answer| answer.status == status);
            assert_eq!(failed.len(), 1);
            assert!(ok.iter().all(|answer| answer.body == expected), "{ok:?}");
            assert_eq!(ok.iter().filter(|answer| !answer.is_replay()).count(), 1);
            assert_eq!(charges.runs.total(), 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_waiter_gets_a_response_and_costs_a_few_store_calls() {
    const REQUESTS: usize = 500;
    for (instances, takes, status, total) in [(1, 50, 503, REQUESTS), (2, 20, 503, REQUESTS), (2, 10_000, 201, 1)] {
        let (runs, store) = (Runs::default(), Arc::new(Faulty::new(MemoryStore::new())));
        let layers = [(); 2].map(|()| IdempotencyLayer::new(Arc::clone(&store)).wait(Duration::from_secs(35)));
        let counted = runs.clone();
        let handler = move |_| {
            counted.count();
            sleep(Duration::from_millis(takes))
                .map(move |()| Ok(Response::builder().status(status).body(Full::default()).unwrap()))
        };

        let answers = join_all((0..REQUESTS).map(|at| call(&layers[at % instances], "k", handler.clone()))).await;

        assert!(
            answers.into_iter().map(Result::unwrap).all(|answer| answer.status == status && answer.body.is_empty())
        );
        assert_eq!(runs.total(), total);
        let calls = store.calls(Operation::Claim) + store.calls(Operation::Lookup);
        assert!(calls <= 6 * REQUESTS, "{calls} calls");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_in_another_process_looks_again_with_growing_pauses_until_there_is_a_response() {
    for http in Http::each() {
        let (charges, (store, there)) = (Charges::held(), watched());
        let here = serve(pay(&charges, &IdempotencyLayer::new(Arc::clone(&store.inner)))).await;
        let there = serve(pay(&charges, &there)).await;

        let first = charges.begin(http.pay(&here, "k")).await;
        let (start, waiter) = (Instant::now(), tokio::spawn(http.pay(&there, "k")));
        store.reach(Operation::Lookup, 5).await;
        let took = start.elapsed();

        assert_eq!(first.end().await.body, "charge 1");
        let waited = waiter.await.unwrap();
        assert_eq!((waited.is_replay(), &waited.body[..]), (true, &b"charge 1"[..]));
        assert!(took >= Duration::from_millis(200), "five looks in {took:?} do not grow apart");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_whose_client_goes_away_leaves_nothing() {
    for version in VERSIONS {
        // It goes while it waits, or while the store is asked for the claim.
        for gate in [Gate::Open, Gate::BeforeEffect] {
            let (charges, visits, (store, layer)) = (Charges::held(), Visits::default(), watched());
            let charged = charges.clone();
            let handler = post(async move || {
                charged.charge().await;
                StatusCode::SERVICE_UNAVAILABLE
            });
            let server = serve(visits.watch(Router::new().route("/pay", handler).layer(layer.clone()))).await;

            let first = charges.begin(Http::new(version).pay(&server, "k")).await;
            store.set(Operation::Claim, gate);
            go_away(version, &server, "k", store.reach(Operation::Claim, 2)).await;
            visits.dropped.reach(1).await;
            store.set(Operation::Claim, Gate::Open);
            // The claim of the one that went is answered before the first request ends.
            eventually(|| store.idle(Operation::Claim)).await;
            first.end().await;

            assert_eq!(layer.drain(PATIENCE).await, 0);
            assert_eq!(store.lookup(&record("k")).await.unwrap(), None);
            assert_eq!(charges.runs.total(), 1, "{version:?}, {gate:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_sees_the_claim_vanish_as_the_response_is_stored_replays_it() {
    let http = Http::new(Version::Http2);
    for _ in 0..rounds(100) {
        let (charges, (store, layer)) = (Charges::held(), watched());
        let server = serve(pay(&charges, &layer)).await;
        // Stored, but the first request does not know it yet: the waiters arrive in between.
        store.set(Operation::Complete, Gate::AfterEffect);
        let mut answers: FuturesUnordered<_> = (0..4).map(|_| http.pay(&server, "k")).collect();
        let end = async {
            charges.runs.reach(1).await;
            charges.let_go(4);
            store.reach(Operation::Complete, 1).await;
            store.set(Operation::Complete, Gate::Open);
        };
        let all = async {
            while let Some(answer) = answers.next().await {
                assert_eq!((answer.status, &answer.body[..]), (StatusCode::CREATED, &b"charge 1"[..]));
            }
        };
        tokio::join!(all, end);
        assert_eq!(charges.runs.total(), 1);
    }
}
