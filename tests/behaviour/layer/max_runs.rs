//! `max_runs` and backpressure: the number of concurrent runs never exceeds the limit, whatever the clients do.
//!
//! The layer calls the same inner service that it polled for readiness, and never holds a permit that it does not use.

use http_body_util::StreamBody;
use support::prelude::*;
use tokio::sync::Barrier;
use tower::{Service, limit::ConcurrencyLimitLayer};

#[tokio::test]
async fn at_the_limit_a_new_key_is_refused_until_there_is_room_and_retries_get_their_responses_as_ever() {
    let (charges, store) = (Charges::held(), fresh_store());
    let layer = IdempotencyLayer::new(store.clone()).max_runs(1);
    charges.begin(charge(&layer, "done", &charges)).await.end().await;
    // Clones of a layer share its limit.
    let running = charges.begin(charge(&layer.clone(), "running", &charges)).await;

    assert!(charge(&layer, "done", &charges).await.is_replay());
    assert_eq!(charge(&layer, "running", &charges).await.problem(), "in-flight");
    assert_eq!(charge(&layer, "new", &charges).await.problem(), "too-many-runs");
    assert!(store.lookup(&record("new")).await.unwrap().is_none(), "nothing is left of it");

    assert_eq!(running.end().await.body, "charge 2");
    charges.let_go(1);
    assert_eq!(charge(&layer, "new", &charges).await.headers["x-attempt"], "1");
}

#[tokio::test]
async fn each_way_in_which_a_run_ends_makes_room_for_the_next_one() {
    let (charges, layer) = (Charges::free(), IdempotencyLayer::new(fresh_store()).max_runs(1));
    interrupt(&layer, "error").await;
    let panic = tokio::spawn(call(&layer, "panic", async |_| panic!("as the test asks for")));
    panic.await.expect_err("the panic goes on");
    let released =
        call(&layer, "released", async |_| Ok(Response::builder().status(503).body(Full::default()).unwrap()));
    assert_eq!(released.await.unwrap().status, 503);

    assert_eq!(charge(&layer, "k", &charges).await.status, StatusCode::CREATED);
    assert_eq!(charge(&layer, "k2", &charges).await.status, StatusCode::CREATED);
}

#[tokio::test]
async fn an_abandoned_key_stays_abandoned_where_there_is_no_room_for_its_next_run() {
    for policy in [OnAbandoned::Rerun, OnAbandoned::ask(async |_| Verdict::Rerun)] {
        let charges = Charges::held();
        let layer = IdempotencyLayer::new(fresh_store()).max_runs(1).on_abandoned(policy);
        interrupt(&layer, "k").await;
        let running = charges.begin(charge(&layer, "running", &charges)).await;

        assert_eq!(charge(&layer, "k", &charges).await.problem(), "too-many-runs");

        running.end().await;
        charges.let_go(1);
        let attempt: u32 = charge(&layer, "k", &charges).await.headers["x-attempt"].to_str().unwrap().parse().unwrap();
        assert!(attempt > 1, "an earlier run may have had its effect");
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_its_response_keeps_nobody_from_running() {
    let (charges, store) = (Charges::free(), fresh_store());
    let layer = IdempotencyLayer::new(store).max_runs(1).response_limit(1);
    let endless = service_fn(async |_: Request<Body<Full<Bytes>>>| {
        let pieces = stream::repeat_with(|| Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"more"))));
        Ok::<_, Infallible>(Response::new(StreamBody::new(pieces)))
    });
    let request = Request::post("/").header("idempotency-key", "unread").body(Full::default()).unwrap();
    let _unread = layer.layer(endless).oneshot(request).await.unwrap();
    eventually_asked(async || charge(&layer, "k", &charges).await.status == StatusCode::CREATED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_send_and_go_away_never_cause_more_runs_than_allowed() {
    const LIMIT: usize = 3;
    const CLIENTS: usize = 50;
    for version in VERSIONS {
        let (charges, visits) = (Charges::held(), Visits::default());
        let layer = IdempotencyLayer::new(fresh_store()).max_runs(LIMIT);
        let server = serve(visits.watch(pay(&charges, &layer))).await;

        // Those that are refused are answered, and the others go away once all have arrived.
        let clients = join_all((0..CLIENTS).map(|nr| Http::new(version).pay(&server, &format!("k-{nr}"))));
        tokio::select! {
            _ = clients => panic!("those that run are held"),
            () = eventually(|| visits.answered.total() >= CLIENTS - LIMIT) => {}
        }
        eventually(|| visits.over(CLIENTS)).await;
        assert_eq!(Http::new(version).pay(&server, "one-more").await.problem(), "too-many-runs");
        assert_eq!(charges.runs.total(), LIMIT, "{version:?}");

        charges.let_go(LIMIT + 1);
        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_eq!(Http::new(version).pay(&server, "one-more").await.status, StatusCode::CREATED);
    }
}

#[tokio::test]
async fn the_limit_holds_for_runs_without_protection_too() {
    let (charges, (store, layer)) = (Charges::held(), faulty());
    let layer = layer.on_outage(OnOutage::Proceed).max_runs(1);
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    let first = charges.begin(charge(&layer, "a", &charges)).await;
    assert_eq!(charge(&layer, "b", &charges).await.problem(), "too-many-runs");
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_waits_for_the_store_keeps_no_turn_of_a_run() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.max_runs(1);
    store.fail_all(Operation::Complete, Fault::BeforeEffect);
    for key in ["a", "b", "c"] {
        assert_eq!(charge(&layer, key, &charges).await.status, StatusCode::CREATED, "{key}");
    }
    store.heal();
    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert!(charge(&layer, "a", &charges).await.is_replay());
}

#[tokio::test(start_paused = true)]
async fn a_takeover_that_failed_keeps_no_turn_while_its_key_waits_for_the_store() {
    let (charges, (store, layer)) = (Charges::free(), faulty());
    let layer = layer.max_runs(1).on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    // The claim finds the abandoned key, and the takeover fails.
    store.fail_next(Operation::Claim, Fault::DelayBefore(Duration::ZERO));
    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    store.fail_all(Operation::Release, Fault::BeforeEffect);
    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    assert_eq!(charge(&layer, "other", &charges).await.status, StatusCode::CREATED);
}

type Inner = Request<Body<Full<Bytes>>>;
type Plain = Response<Full<Bytes>>;

fn request(key: &str, body: &'static str) -> Request<Full<Bytes>> {
    Request::post("/pay").header("idempotency-key", key).body(Full::from(body)).unwrap()
}

#[tokio::test]
async fn the_instance_that_was_ready_is_called_and_the_one_that_stays_is_not_ready() {
    let (inner, mut inner_side) = tower_test::mock::pair::<Inner, Plain>();
    let mut service = IdempotencyLayer::new(MemoryStore::new()).layer(inner);
    inner_side.allow(0);
    assert!(service.ready().now_or_never().is_none(), "as long as the inner service is not ready");

    inner_side.allow(1);
    service.ready().await.unwrap();
    // The mock panics if the instance that is called was never ready.
    let response = tokio::spawn(service.call(request("k", "")));
    let (seen, answer) = inner_side.next_request().await.unwrap();
    assert!(service.ready().now_or_never().is_none(), "the one turn is taken");
    assert_eq!(seen.headers()["idempotency-key"], "k");
    answer.send_response(Response::new(Full::from("answer")));
    let body = response.await.unwrap().unwrap().into_body().collect().await.unwrap();
    assert_eq!(body.to_bytes(), "answer");
}

#[tokio::test]
async fn an_inner_service_that_fails_before_the_call_says_so() {
    let (inner, mut inner_side) = tower_test::mock::pair::<Inner, Plain>();
    let mut service = IdempotencyLayer::new(MemoryStore::new()).layer(inner);
    inner_side.send_error("out of order");
    assert_eq!(service.ready().await.map(drop).unwrap_err().to_string(), "out of order");
}

#[tokio::test]
async fn a_response_without_a_run_gives_its_turn_back() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).request_limit(10).require_key();
    let layer = layer.scope(|head| (!head.headers.contains_key("x-nobody")).then(|| Scope::new("somebody")));
    let handler = service_fn(async |_: Inner| Ok::<_, Infallible>(Plain::new(Full::from("run"))));
    let limited = ConcurrencyLimitLayer::new(1).layer(handler);
    // Both stay alive, like the services of two connections that are kept.
    let mut one = layer.layer(limited);
    let mut other = one.clone();

    let mut nobody = request("k", "");
    nobody.headers_mut().insert("x-nobody", "1".parse().unwrap());
    let without_key = Request::post("/pay").body(Full::default()).unwrap();
    for (request, status) in [
        (request("k", ""), 200),
        (request("k", ""), 200),
        (request("k", "other"), 400),
        (request("k2", "longer than the limit"), 413),
        (nobody, 401),
        (request("\"", ""), 400),
        (without_key, 400),
    ] {
        let shown = format!("{request:?}");
        let response = one.ready().await.unwrap().call(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::from_u16(status).unwrap());
        assert!(other.ready().now_or_never().is_some(), "the only turn is free again after {shown}");
        // A turn that is not used is given back by dropping the one who holds it.
        other = one.clone();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_limit_of_one_requests_run_one_by_one() {
    let (runs, ended, barrier) = (Runs::default(), Runs::default(), Barrier::new(20));
    let (counted, over) = (runs.clone(), ended.clone());
    let handler = service_fn(move |_: Request<Body<Incoming>>| {
        let (run, ended) = (counted.count(), over.clone());
        async move {
            let is_alone = ended.total() == run - 1;
            tokio::task::yield_now().await;
            ended.count();
            Ok::<_, Infallible>(Plain::new(Full::from(is_alone.to_string())))
        }
    });
    let limited = ConcurrencyLimitLayer::new(1).layer(handler);
    let server = serve(IdempotencyLayer::new(MemoryStore::new()).layer(limited)).await;
    let answers = join_all((0..20).map(|nr| {
        let (barrier, server) = (&barrier, &server);
        async move {
            barrier.wait().await;
            Http::new(VERSIONS[nr % 2]).post(server, "/", &format!("k{nr}"), "").await
        }
    }));
    assert!(answers.await.iter().all(|answer| answer.body == "true"), "each began after the one before had ended");
    assert_eq!((runs.total(), ended.total()), (20, 20));
}
