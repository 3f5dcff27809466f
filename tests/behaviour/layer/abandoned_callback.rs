//! The callback that decides how a retry of an abandoned key is handled.

use std::{collections::VecDeque, sync::Mutex};

use support::prelude::*;

/// What a test saw: the runs of the handler, and what the callback was told.
#[derive(Clone, Default)]
struct Asked {
    runs: Runs,
    about: Arc<Mutex<Vec<String>>>,
}

/// Serves a handler whose first run panics, behind a layer whose callback gives these verdicts and then panics.
/// The first run is over.
async fn serve_asking(http: &Http, verdicts: impl IntoIterator<Item = Verdict>) -> (Server, Asked) {
    let asked = Asked::default();
    let about = Arc::clone(&asked.about);
    let verdicts = Mutex::new(verdicts.into_iter().collect::<VecDeque<_>>());
    let policy = OnAbandoned::ask(move |abandoned| {
        let (scope, key) = (abandoned.scope().as_str(), abandoned.key().as_str());
        about.lock().unwrap().push(format!("{scope} {key} {}", abandoned.next_attempt()));
        let verdict = verdicts.lock().unwrap().pop_front();
        async { verdict.expect("no verdict is left") }
    });
    let layer = IdempotencyLayer::new(fresh_store()).scope(|_| Some(Scope::new("acme"))).on_abandoned(policy);
    let server = serve_interrupted(&asked.runs, &layer).await;
    assert_eq!(http.pay(&server, "k").await.status, StatusCode::INTERNAL_SERVER_ERROR);
    (server, asked)
}

impl Asked {
    fn about(&self) -> Vec<String> {
        self.about.lock().unwrap().clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_asked_about_at_each_retry_until_the_verdict_is_to_rerun() {
    for http in Http::each() {
        let (server, asked) = serve_asking(&http, [Verdict::Refuse, Verdict::Refuse, Verdict::Rerun]).await;

        for _ in 0..2 {
            assert_eq!(http.pay(&server, "k").await.problem(), "outcome-unknown");
        }
        assert_eq!(http.pay(&server, "k").await.body, "run 2, attempt 4");
        assert!(http.pay(&server, "k").await.is_replay());
        assert_eq!(asked.about(), ["acme k 2", "acme k 3", "acme k 4"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_of_the_callback_is_given_stored_and_replayed() {
    for http in Http::each() {
        let answer = Response::builder().status(201).header("location", "/charges/7").body("it was done".into());
        let (server, asked) = serve_asking(&http, [Verdict::Respond(answer.unwrap())]).await;

        let (first, retry) = twice(async || http.pay(&server, "k").await).await;

        for answer in [first, retry] {
            assert_eq!((answer.status, &answer.body[..]), (StatusCode::CREATED, &b"it was done"[..]));
            assert_eq!(answer.headers["location"], "/charges/7");
        }
        assert_eq!((asked.runs.total(), asked.about().len()), (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_callback_that_panics_leaves_the_key_to_be_asked_about_again() {
    for http in Http::each() {
        let (server, asked) = serve_asking(&http, []).await;

        for _ in 0..2 {
            assert_eq!(http.pay(&server, "k").await.status, StatusCode::INTERNAL_SERVER_ERROR);
        }
        assert_eq!((asked.runs.total(), asked.about()), (1, vec!["acme k 2".to_owned(), "acme k 3".to_owned()]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_callbacks_for_one_key_never_run_at_a_time() {
    for http in Http::each() {
        let (callbacks, runs) = (Charges::held(), Runs::default());
        let called = callbacks.clone();
        let policy = OnAbandoned::ask(move |_| {
            let called = called.clone();
            async move {
                called.charge().await;
                Verdict::Rerun
            }
        });
        let server = serve_interrupted(&runs, &IdempotencyLayer::new(fresh_store()).on_abandoned(policy)).await;
        http.pay(&server, "k").await;

        let asked = callbacks.begin(http.pay(&server, "k")).await;
        let others = join_all((0..20).map(|_| http.pay(&server, "k"))).await;

        assert!(others.iter().all(|other| other.problem() == "in-flight"));
        assert_eq!(asked.end().await.body, "run 2, attempt 2");
        assert_eq!((callbacks.runs.total(), runs.total()), (1, 2));
    }
}

#[tokio::test]
async fn a_verdict_to_rerun_runs_nothing_if_the_key_was_taken_over_meanwhile() {
    for is_answered in [false, true] {
        let (store, charges) = (fresh_store(), Charges::free());
        let shared = store.clone();
        let policy = OnAbandoned::ask(move |_| {
            let store = shared.clone();
            async move {
                let token = take_over(&store, "k").await;
                if is_answered {
                    answer_as_owner(&store, "k", token, "charged elsewhere").await;
                }
                Verdict::Rerun
            }
        });
        let layer = IdempotencyLayer::new(store).on_abandoned(policy);
        interrupt(&layer, "k").await;

        let late = charge(&layer, "k", &charges).await;

        assert_eq!(charges.runs.total(), 0, "somebody else has the key");
        match is_answered {
            true => assert_eq!((late.is_replay(), &late.body[..]), (true, &b"charged elsewhere"[..])),
            false => assert_eq!(late.problem(), "in-flight"),
        }
    }
}

#[tokio::test]
async fn a_verdict_to_rerun_runs_nothing_while_nobody_can_say_whose_the_key_is() {
    let (store, charges) = (Arc::new(Faulty::new(fresh_store())), Charges::free());
    let failing = Arc::clone(&store);
    let policy = OnAbandoned::ask(move |abandoned| {
        if abandoned.next_attempt() == 2 {
            failing.fail_next(Operation::Renew, Fault::BeforeEffect);
        }
        std::future::ready(Verdict::Rerun)
    });
    let layer = IdempotencyLayer::new(store).on_abandoned(policy);
    interrupt(&layer, "k").await;

    assert_eq!(charge(&layer, "k", &charges).await.problem(), "store-unavailable");
    assert_eq!(charges.runs.total(), 0);
    assert_eq!(charge(&layer, "k", &charges).await.headers["x-attempt"], "3");
}
