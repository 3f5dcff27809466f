//! Leases: a running handler keeps its key, even if its thread or another runtime is blocked.
//!
//! A crash blocks the key until the lease expires, and a run that has lost its lease cannot change the record.

use std::thread;

use axum::{Extension, routing::MethodRouter};
use support::prelude::*;
use tokio::runtime::{Builder, Runtime};

const SHORT: Duration = Duration::from_millis(300);

fn watched() -> (Arc<Watched>, IdempotencyLayer<Arc<Watched>>) {
    let store = Watched::new();
    (Arc::clone(&store), IdempotencyLayer::new(store).lease(SHORT))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_slower_than_its_lease_keeps_its_key() {
    for http in Http::each() {
        let (charges, (store, layer)) = (Charges::held(), watched());
        let server = serve(pay(&charges, &layer)).await;
        let first = charges.begin(http.pay(&server, "k")).await;
        // Each renewal comes after a third of the lease.
        while store.calls(Operation::Renew) < 7 {
            assert_eq!(http.pay(&server, "k").await.problem(), "in-flight");
        }
        assert_eq!(first.end().await.status, StatusCode::CREATED);
        assert!(http.pay(&server, "k").await.is_replay());
        assert_eq!(charges.runs.total(), 1);
    }
}

/// Runs a handler that waits for a timer, and then blocks the thread that watched the timers, until the lease of `key` was renewed a
/// few times. Tells whether that came about.
async fn block(layer: &IdempotencyLayer<Arc<Watched>>, own: &str, store: &Arc<Watched>, key: &'static str) -> bool {
    let store = Arc::clone(store);
    let handler = call(layer, own, move |_| {
        let store = Arc::clone(&store);
        async move {
            sleep(Duration::from_millis(20)).await;
            let (id, start) = (record(key), Instant::now());
            let enough = store.renewals(&id) + 3;
            while store.renewals(&id) < enough && start.elapsed() < PATIENCE / 3 {
                thread::sleep(Duration::from_millis(2));
            }
            Ok(Response::new((store.renewals(&id) >= enough).to_string().into()))
        }
    });
    tokio::spawn(handler).await.unwrap().unwrap().body == "true"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_handler_that_blocks_its_thread_keeps_its_key() {
    let (store, layer) = watched();
    assert!(block(&layer, "k", &store, "k").await, "its lease is not renewed");
    assert!(charge(&layer, "k", &Charges::free()).await.is_replay());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_handler_that_blocks_its_thread_stalls_no_other_lease() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    for own in ["a", "b", "c"] {
        assert!(block(&layer, own, &store, "k").await, "the lease of another handler is not renewed");
    }
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_short_lease_is_renewed_beside_the_long_one_of_the_layer_that_it_was_made_from() {
    let (charges, (store, layer)) = (Charges::held(), watched());
    let long = layer.lease(Duration::from_secs(24 * 60 * 60));
    let first = charges.begin(charge(&long, "long", &charges)).await;
    assert!(block(&long.clone().lease(SHORT), "k", &store, "k").await, "its lease is not renewed");
    assert_eq!(first.end().await.status, StatusCode::CREATED);
}

/// What became of the runtime of another charge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Other {
    StandsStill,
    Ended,
    EndsMeanwhile,
}

#[test]
fn what_becomes_of_a_runtime_does_not_stop_the_renewals_of_another_one() {
    for other in [Other::StandsStill, Other::Ended, Other::EndsMeanwhile] {
        let (charges, (store, layer)) = (Charges::held(), watched());
        // Of one thread, and nobody drives it any more.
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(charges.begin(charge(&layer, "stalled", &charges)));
        let mut runtime = Some(runtime).filter(|_| other != Other::Ended);
        let renewed = async |key| {
            let before = store.renewals(&record(key));
            eventually(|| store.renewals(&record(key)) >= before + 5).await;
        };

        let here = Charges::held();
        Runtime::new().unwrap().block_on(async {
            let first = here.begin(charge(&layer, "k", &here)).await;
            if other == Other::EndsMeanwhile {
                runtime.take().unwrap().shutdown_background();
            }
            renewed("k").await;
            assert_eq!(first.end().await.status, StatusCode::CREATED, "{other:?}");
        });

        if let Some(runtime) = runtime {
            // It goes on, and so do its leases.
            runtime.block_on(renewed("stalled"));
        }
    }
}

/// Answers with what the handler sees of its attempt.
fn tell_attempt(runs: &Runs) -> MethodRouter {
    let runs = runs.clone();
    post(async move |attempt: Attempt, Extension(extension): Extension<Attempt>| {
        runs.count();
        assert_eq!(format!("{attempt:?}"), format!("{extension:?}"));
        format!("{} {} {} {}", attempt.scope().as_str(), attempt.key().as_str(), attempt.number(), attempt.is_rerun())
    })
}

/// Charges under the key `k` on an instance of its own, which dies in the middle.
async fn die_in_the_middle(layer: &IdempotencyLayer<impl Store>) {
    let (charges, http) = (Charges::held(), Http::new(Version::Http1));
    let doomed = Runtime::new().unwrap();
    let server = doomed.spawn(serve(pay(&charges, layer))).await.unwrap();
    let request = http.send(keyed(&server, "/pay", "k").body("{}".into()).unwrap());
    let crash = async {
        charges.runs.reach(1).await;
        // Waited for, since a process that is gone holds no connection.
        tokio::task::spawn_blocking(|| doomed.shutdown_timeout(PATIENCE)).await.unwrap();
    };
    let (cut_off, ()) = tokio::join!(request, crash);
    cut_off.expect_err("the process is gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_rerun_a_crash_blocks_the_key_for_its_lease_and_then_a_retry_runs_as_attempt_2() {
    let (store, runs, http) = (fresh_store(), Runs::default(), Http::new(Version::Http1));
    let layer = || IdempotencyLayer::new(store.clone()).lease(SHORT).on_abandoned(OnAbandoned::Rerun);
    let start = Instant::now();
    die_in_the_middle(&layer()).await;

    let server = serve(Router::new().route("/pay", tell_attempt(&runs)).layer(layer())).await;
    let answer = retry(|| http.pay(&server, "k")).await;

    assert!(start.elapsed() >= SHORT, "the key was free before the lease ended");
    assert_eq!(answer.body, " k 2 true");
    assert!(http.pay(&server, "k").await.is_replay());
    assert_eq!(runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_that_waits_longer_than_the_lease_of_a_dead_instance_gets_its_response_and_never_409() {
    let (store, runs, http) = (fresh_store(), Runs::default(), Http::new(Version::Http1));
    let layer = || IdempotencyLayer::new(store.clone()).lease(SHORT).on_abandoned(OnAbandoned::Rerun).wait(PATIENCE);
    die_in_the_middle(&layer()).await;

    let server = serve(Router::new().route("/pay", tell_attempt(&runs)).layer(layer())).await;
    // Once, as a proxy does that tries the next instance, or a client that does not repeat a 409.
    assert_eq!(http.pay(&server, "k").await.body, " k 2 true");
    assert_eq!(runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_sees_scope_key_and_number_of_its_attempt() {
    for http in Http::each() {
        let layer = IdempotencyLayer::new(fresh_store())
            .scope(|request| request.headers.get("tenant").map(|tenant| Scope::new(tenant.to_str().unwrap())));
        let server = serve(Router::new().route("/pay", tell_attempt(&Runs::default())).layer(layer)).await;
        let request = keyed(&server, "/pay", r#""a\" b";x=1"#).header("tenant", "acme");
        assert_eq!(http.send(request.body("".into()).unwrap()).await.unwrap().body, r#"acme a" b 1 false"#);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_lost_its_lease_changes_nothing_and_its_client_is_told_to_retry() {
    for http in Http::each() {
        let (charges, store) = (Charges::held(), fresh_store());
        let server = serve(pay(&charges, &IdempotencyLayer::new(store.clone()))).await;
        let late = charges.begin(http.pay(&server, "k")).await;
        let token = take_over(&store, "k").await;
        let owner = store.lookup(&record("k")).await.unwrap().unwrap();

        assert_eq!(late.end().await.problem(), "in-flight");
        let left = store.lookup(&record("k")).await.unwrap().unwrap();
        assert_eq!((left.token, left.attempt, left.fingerprint), (token, 2, owner.fingerprint));
        assert!(matches!(left.state, State::InFlight { lease_left } if lease_left <= PATIENCE), "{left:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_of_a_holder_that_lost_its_lease_gets_the_response_of_the_new_owner() {
    for http in Http::each() {
        for can_be_read in [true, false] {
            let (charges, store) = (Charges::held(), Arc::new(Faulty::new(fresh_store())));
            let server = serve(pay(&charges, &IdempotencyLayer::new(Arc::clone(&store)))).await;
            let late = charges.begin(http.pay(&server, "k")).await;
            let token = take_over(&store, "k").await;
            answer_as_owner(&store, "k", token, "of the other").await;
            let stored = store.lookup(&record("k")).await.unwrap();
            if !can_be_read {
                store.fail_next(Operation::Lookup, Fault::BeforeEffect);
            }

            let late = late.end().await;
            match can_be_read {
                true => assert_eq!((late.is_replay(), &late.body[..]), (true, &b"of the other"[..])),
                false => assert_eq!(late.problem(), "in-flight"),
            }
            assert_eq!(store.lookup(&record("k")).await.unwrap(), stored);
            assert_eq!(http.pay(&server, "k").await.body, "of the other");
        }
    }
}
