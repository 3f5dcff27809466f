//! Interrupted runs: what the client receives, what happens to the key, and what the next attempt knows.

use std::{future::ready, panic::AssertUnwindSafe, sync::Mutex};

use async_trait::async_trait;
use support::{
    hooks::{Hooked, Hooks},
    prelude::*,
};
use tower_idempotency::store::{Record, RecordId, StoreError};

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_goes_on_unchanged_and_with_rerun_an_immediate_retry_runs_as_attempt_2() {
    for http in Http::each() {
        let (runs, layer) = (Runs::default(), IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Rerun));
        let server = serve_interrupted(&runs, &layer).await;

        assert_eq!(http.pay(&server, "k").await.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(http.pay(&server, "k").await.body, "run 2, attempt 2");
        assert!(http.pay(&server, "k").await.is_replay());
        assert_eq!(runs.total(), 2);

        let panicking = AssertUnwindSafe(call(&layer, "another", async |_| panic!("as the test asks for")));
        let panic = panicking.catch_unwind().await.unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"as the test asks for"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_goes_on_unchanged_and_with_rerun_an_immediate_retry_runs_as_attempt_2() {
    for http in Http::each() {
        let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Rerun);
        let server = serve(layer.layer(service_fn(async |request: Request<Body<Incoming>>| {
            match request.extensions().get::<Attempt>().unwrap().number() {
                1 => Err("the gateway is gone"),
                attempt => Ok(Response::new(Full::<Bytes>::from(format!("attempt {attempt}")))),
            }
        })));
        let server = server.await;

        let request = keyed(&server, "/pay", "k").body("{}".into()).unwrap();
        http.send(request).await.expect_err("the error ends the connection or the stream");
        assert_eq!(http.pay(&server, "k").await.body, "attempt 2");
        assert!(http.pay(&server, "k").await.is_replay());
        assert_eq!(call(&layer, "another", async |_| Err("the gateway is gone")).await, Err("the gateway is gone"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_marked_as_interrupted_is_given_as_it_is_and_the_next_attempt_knows_of_it() {
    for http in Http::each() {
        let handler = |seen: Seen| {
            let (attempt, status) = (seen.attempt(), &seen.head.uri.path()[1..]);
            let mut response = reply(Response::builder().status(status), attempt.to_string());
            if attempt == 1 {
                response.extensions_mut().insert(Outcome::Interrupted);
            }
            response
        };
        let server = guarded(fresh_store(), |layer| layer, handler).await;
        // One that would be stored, and two after which the key would be free.
        for status in ["200", "504", "503", "429"] {
            let path = format!("/{status}");
            let first = http.post(&server, &path, status, "").await;
            assert_eq!((first.status.as_str(), &first.body[..], first.is_replay()), (status, &b"1"[..], false));
            assert_eq!(http.post(&server, &path, status, "").await.body, "2");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_body_of_a_response_marked_as_interrupted_is_not_waited_for() {
    for http in Http::each() {
        let endless = |_| {
            let frames = stream::iter([Frame::data(Bytes::from("start"))]).chain(stream::pending());
            framed(Response::builder().status(504).extension(Outcome::Interrupted), frames)
        };
        let server = guarded(fresh_store(), |layer| layer, endless).await;
        for run in 1..=2 {
            assert_eq!(http.open(keyed(&server, "/", "k").body("".into()).unwrap()).await.status(), 504);
            assert_eq!(server.runs.total(), run);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_request_under_an_abandoned_key_is_a_mismatch() {
    for policy in [OnAbandoned::Rerun, OnAbandoned::Refuse, OnAbandoned::ask(async |_| Verdict::Rerun)] {
        let (runs, http) = (Runs::default(), Http::new(Version::Http1));
        let server = serve_interrupted(&runs, &IdempotencyLayer::new(fresh_store()).on_abandoned(policy)).await;
        http.pay(&server, "k").await;

        assert_eq!(http.post(&server, "/pay", "k", "other").await.problem(), "key-reused");
        assert_eq!(runs.total(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn where_reruns_are_refused_the_outcome_is_unknown_until_the_key_is_settled() {
    for http in Http::each() {
        let (runs, layer) = (Runs::default(), IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Refuse));
        let server = serve_interrupted(&runs, &layer).await;
        http.pay(&server, "k").await;

        for _ in 0..3 {
            assert_eq!(http.pay(&server, "k").await.problem(), "outcome-unknown");
        }
        let answer = Response::builder().status(201).header("location", "/charges/7").body("it was done".into());
        assert_eq!(layer.settle(&record("k"), &answer.unwrap()).await.unwrap(), Settled::Done);

        let settled = http.pay(&server, "k").await;
        assert_eq!((settled.status, &settled.body[..]), (StatusCode::CREATED, &b"it was done"[..]));
        assert_eq!((settled.is_replay(), &settled.headers["location"]), (true, &"/charges/7".parse().unwrap()));
        assert_eq!(runs.total(), 1);
    }
}

#[tokio::test]
async fn where_reruns_are_refused_a_released_key_runs_as_attempt_1() {
    let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Refuse);
    interrupt(&layer, "k").await;
    assert_eq!(layer.release(&record("k")).await.unwrap(), Settled::Done);
    assert_eq!(charge(&layer, "k", &Charges::free()).await.headers["x-attempt"], "1");
}

#[tokio::test]
async fn only_an_abandoned_key_can_be_settled_or_released() {
    let (charges, layer) = (Charges::held(), IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Refuse));
    let both = async || {
        let answer = Response::new(Bytes::from("settled"));
        (layer.settle(&record("k"), &answer).await.unwrap(), layer.release(&record("k")).await.unwrap())
    };

    assert_eq!(both().await, (Settled::Absent, Settled::Absent));
    let first = charges.begin(charge(&layer, "k", &charges)).await;
    assert_eq!(both().await, (Settled::InFlight, Settled::InFlight));
    let first = first.end().await;
    assert_eq!(both().await, (Settled::Completed, Settled::Completed));
    assert_eq!(charge(&layer, "k", &charges).await.body, first.body);
}

/// Lets one run after the other end like this, and returns which attempts the runs saw.
async fn attempts(layer: &IdempotencyLayer<impl Store>, ends: &[Handled]) -> Vec<u32> {
    let seen = Arc::<Mutex<Vec<u32>>>::default();
    for end in ends {
        let (end, seen) = (end.clone(), Arc::clone(&seen));
        let handler = move |request: Request<_>| {
            let attempt = request.extensions().get::<Attempt>().unwrap();
            assert_eq!(attempt.is_rerun(), attempt.number() > 1);
            seen.lock().unwrap().push(attempt.number());
            ready(end.clone())
        };
        let _ = call(layer, "k", handler).await;
    }
    let seen = seen.lock().unwrap();
    seen.clone()
}

#[tokio::test]
async fn a_run_that_did_nothing_is_not_counted_and_does_not_hide_one_that_was_interrupted() {
    let busy = Response::builder().status(503).body(Full::default());
    let marked = Response::builder().extension(Outcome::NothingDone).body(Full::default());
    let done = || Ok(Response::default());
    for nothing in [busy, marked] {
        let nothing = || Ok(nothing.as_ref().unwrap().clone());
        let layer = IdempotencyLayer::new(fresh_store());
        assert_eq!(attempts(&layer, &[nothing(), nothing(), done(), done()]).await, [1, 1, 1]);

        let asked = Runs::default();
        let counted = asked.clone();
        let asking = OnAbandoned::ask(move |_| {
            counted.count();
            ready(Verdict::Rerun)
        });
        for (policy, questions) in [(OnAbandoned::Rerun, 0), (asking, 3)] {
            let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(policy);
            let seen = attempts(&layer, &[Err("interrupted"), nothing(), nothing(), done(), done()]).await;
            assert_eq!(seen, [1, 2, 3, 4], "each one that follows has to look before it charges");
            assert_eq!(asked.total(), questions);
        }
    }
}

#[tokio::test]
async fn a_function_of_the_application_that_panics_leaves_the_key_as_far_as_the_run_had_come() {
    for (after_the_run, runs, attempt) in [(false, 1, "1"), (true, 2, "2")] {
        let (charges, asked) = (Charges::free(), Runs::default());
        let opinion = move || assert!(asked.count() > 1, "no opinion");
        let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Rerun);
        let layer = if after_the_run {
            layer.outcome(move |_| {
                opinion();
                Outcome::Done
            })
        } else {
            layer.scope(move |_| {
                opinion();
                Some("somebody".into())
            })
        };

        assert!(tokio::spawn(charge(&layer, "k", &charges)).await.unwrap_err().is_panic());
        assert_eq!(charge(&layer, "k", &charges).await.headers["x-attempt"], attempt);
        assert!(charge(&layer, "k", &charges).await.is_replay());
        assert_eq!(charges.runs.total(), runs);
    }
}

/// A store whose record is always abandoned by somebody else, whatever is taken over.
#[derive(Debug, Default)]
struct NeverTakenOver {
    empty: MemoryStore,
    claims: Runs,
}

#[async_trait]
impl Hooks for NeverTakenOver {
    fn inner(&self) -> &dyn Store {
        &self.empty
    }

    async fn claim(&self, _: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.claims.count();
        let state = State::Abandoned { since: Duration::ZERO };
        Ok(Claimed::Existing(Record::new(Token::random(), claim.fingerprint, 1, state)))
    }
}

#[tokio::test]
async fn a_store_that_never_lets_a_record_be_taken_over_is_given_up_after_a_while() {
    let (charges, store) = (Charges::free(), Arc::new(Hooked(NeverTakenOver::default())));
    let layer = IdempotencyLayer::new(Arc::clone(&store)).on_abandoned(OnAbandoned::Rerun);
    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    assert_eq!(charges.runs.total(), 0);
    assert!((2..200).contains(&store.claims.total()), "{} claims", store.claims.total());
}
