//! A client disconnect has no effect once the key is claimed, and nothing runs if the client disconnects earlier.
//!
//! A drain waits for every run, including those whose client has disconnected, and reports what is unfinished.

use std::pin::pin;

use axum::middleware::{Next, from_fn};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use support::prelude::*;
use tower::{ServiceBuilder, timeout::TimeoutLayer};

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_at_any_await_of_the_handler_changes_nothing() {
    const STEPS: usize = 4;
    for (version, gone_at) in VERSIONS.into_iter().flat_map(|version| (0..=STEPS).map(move |step| (version, step))) {
        let (charges, visits, steps) = (Charges::held(), Visits::default(), Runs::default());
        let (taken, walked) = (charges.clone(), steps.clone());
        let handler = post(async move || {
            let run = taken.runs.count();
            for _ in 0..STEPS {
                walked.count();
                taken.step().await;
            }
            // The last step is within the body.
            let (taken, walked) = (taken.clone(), walked.clone());
            let end = stream::once(async move {
                walked.count();
                taken.step().await;
                Ok(run.to_string())
            });
            axum::body::Body::from_stream(stream::iter([Ok::<_, Infallible>("charge ".to_owned())]).chain(end))
        });
        let layer = IdempotencyLayer::new(fresh_store());
        let server = serve(visits.watch(Router::new().route("/pay", handler).layer(layer.clone()))).await;

        charges.let_go(gone_at);
        go_away(version, &server, "k", steps.reach(gone_at + 1)).await;
        visits.dropped.reach(1).await;
        charges.let_go(STEPS + 1 - gone_at);

        assert_eq!(layer.drain(PATIENCE).await, 0);
        let retry = Http::new(version).pay(&server, "k").await;
        assert_eq!((retry.is_replay(), &retry.body[..]), (true, &b"charge 1"[..]), "{version:?}, step {gone_at}");
        assert_eq!((charges.runs.total(), steps.total()), (1, STEPS + 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_while_the_store_is_asked_changes_nothing_and_a_drain_waits_for_that() {
    for version in VERSIONS {
        for call in [Operation::Claim, Operation::Complete] {
            for gate in [Gate::BeforeEffect, Gate::AfterEffect] {
                let (charges, visits, store) = (Charges::free(), Visits::default(), Watched::new());
                let layer = IdempotencyLayer::new(Arc::clone(&store));
                let server = serve(visits.watch(pay(&charges, &layer))).await;

                store.set(call, gate);
                go_away(version, &server, "k", store.reach(call, 1)).await;
                visits.dropped.reach(1).await;
                let mut drain = pin!(layer.drain(PATIENCE));
                assert_eq!(drain.as_mut().now_or_never(), None);
                store.set(call, Gate::Open);

                assert_eq!(drain.await, 0);
                let retry = Http::new(version).pay(&server, "k").await;
                assert!(retry.is_replay(), "{version:?}, {call:?}, {gate:?}: {retry:?}");
                assert_eq!(charges.runs.total(), 1);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outer_timeout_that_drops_the_request_changes_nothing() {
    let soon = Duration::from_millis(20);
    let (charges, layer) = (Charges::held(), IdempotencyLayer::new(fresh_store()));
    let http = Http::new(Version::Http1);
    let answering = tower_http::timeout::TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, soon);
    let answering = serve(pay(&charges, &layer).layer(answering)).await;
    let failing = ServiceBuilder::new().layer(TimeoutLayer::new(soon)).service(pay(&charges, &layer));
    let failing = serve(failing).await;

    let fail = async || http.send(keyed(&failing, "/pay", "b").body("{}".into()).unwrap()).await;
    // Once more if a busy machine was so slow that the time was up before the claim. If it was up right after it, that is
    // answered with 409 until the handler has begun.
    assert_eq!(http.pay(&answering, "a").await.status, StatusCode::GATEWAY_TIMEOUT);
    while charges.runs.total() < 1 {
        http.pay(&answering, "a").await;
    }
    fail().await.expect_err("the error of the timeout closes the connection");
    while charges.runs.total() < 2 {
        let _ = fail().await;
    }
    charges.let_go(2);

    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert_eq!(charge(&layer, "a", &charges).await.body, "charge 1");
    assert_eq!(charge(&layer, "b", &charges).await.body, "charge 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_before_the_end_of_its_body_runs_nothing_and_leaves_no_record() {
    for version in VERSIONS {
        let (charges, visits, store) = (Charges::free(), Visits::default(), fresh_store());
        let layer = IdempotencyLayer::new(store.clone());
        let server = serve(visits.watch(pay(&charges, &layer))).await;
        let is_http_2 = matches!(version, Version::Http2);
        let client = Client::builder(TokioExecutor::new()).http2_only(is_http_2).build_http::<axum::body::Body>();
        let half = axum::body::Body::from_stream(stream::iter([Ok::<_, Infallible>("{")]).chain(stream::pending()));

        tokio::select! {
            answer = client.request(keyed(&server, "/pay", "k").body(half).unwrap()) => {
                panic!("answered too early: {answer:?}")
            }
            () = visits.arrived.reach(1) => {}
        }
        eventually(|| visits.over(1)).await;

        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_eq!((charges.runs.total(), store.len().await), (0, 0));
    }
}

tokio::task_local! {
    static TENANT: &'static str;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_is_polled_in_place_and_sees_the_task_locals_of_outer_layers() {
    for http in Http::each() {
        let handler = post(async || format!("{:?} {}", TENANT.try_get(), tokio::task::id()));
        let outer = from_fn(async |request, next: Next| {
            let mut response = TENANT.scope("acme", next.run(request)).await;
            response.headers_mut().insert("task", tokio::task::id().to_string().parse().unwrap());
            response
        });
        let layer = IdempotencyLayer::new(fresh_store());
        let server = serve(Router::new().route("/pay", handler).layer(layer).layer(outer)).await;

        let answer = http.pay(&server, "k").await;
        assert_eq!(answer.body, format!("Ok(\"acme\") {}", answer.headers["task"].to_str().unwrap()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_says_at_its_deadline_how_many_are_left_be_they_protected_or_not_and_can_be_repeated() {
    for is_protected in [true, false] {
        let (charges, store) = (Charges::held(), Arc::new(Faulty::new(fresh_store())));
        let layer = IdempotencyLayer::new(Arc::clone(&store)).on_outage(OnOutage::Proceed);
        if !is_protected {
            store.fail_all(Operation::Claim, Fault::BeforeEffect);
        }
        assert_eq!(layer.drain(PATIENCE).now_or_never(), Some(0), "there is nothing to wait for");
        // It covers the clones of the layer.
        let server = serve(pay(&charges, &layer.clone())).await;
        go_away(Version::Http2, &server, "a", charges.runs.reach(1)).await;
        go_away(Version::Http2, &server, "b", charges.runs.reach(2)).await;

        let left = async || layer.drain(Duration::from_millis(10)).await;
        // A claim that failed counts until it is given back.
        eventually_asked(async || left().await == 2).await;
        charges.let_go(1);
        eventually_asked(async || left().await == 1).await;
        charges.let_go(1);
        assert_eq!(layer.drain(PATIENCE).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_dropped_at_random_moments_leave_no_record_or_a_completed_one() {
    const BATCH: usize = 200;
    for version in VERSIONS {
        let (runs, visits, store) = (Runs::default(), Visits::default(), fresh_store());
        let counted = runs.clone();
        let handler = post(async move || {
            let run = counted.count();
            for _ in 0..run % 4 {
                sleep(Duration::from_micros(500)).await;
            }
            run.to_string()
        });
        let layer = IdempotencyLayer::new(store.clone());
        let server = serve(visits.watch(Router::new().route("/pay", handler).layer(layer.clone()))).await;
        let mut sent = 0;

        // How far a request gets in its time depends on the machine, so each batch gets more of it.
        while visits.dropped.total() < 50 {
            let http = Http::new(version);
            join_all((sent..sent + BATCH).map(|number| {
                let most = 100 * (sent + BATCH) as u64;
                let time = Duration::from_micros(Token::random().as_uuid().as_u128() as u64 % most);
                let request = keyed(&server, "/pay", &format!("k-{number}")).body("{}".into()).unwrap();
                // Many resets make the server close a connection of HTTP/2, so that a request may also fail.
                timeout(time, http.send(request))
            }))
            .await;
            sent += BATCH;
        }

        eventually(|| visits.over(0)).await;
        // The server may still read what was sent before a connection ended.
        eventually_asked(async || {
            assert_eq!(layer.drain(PATIENCE).await, 0);
            let mut completed = 0;
            for number in 0..sent {
                match store.lookup(&record(&format!("k-{number}"))).await.unwrap().map(|record| record.state) {
                    Some(State::Completed(_)) => completed += 1,
                    Some(_) => return false,
                    None => {}
                }
            }
            completed == runs.total()
        })
        .await;
    }
}
