//! A finished step never runs again, and the next attempt resumes after it.

use std::{
    collections::{HashMap, HashSet},
    sync::Mutex,
};

use serde::{Serialize, de::DeserializeOwned};
use support::prelude::*;
use tower_idempotency::{Once, OnceError, Ran, StepError, StoredResponse, store::RecordId};

use crate::engine::harness::*;

type Failure = &'static str;
type Stepped<T> = Result<T, StepError<Failure>>;

/// A gateway that remembers the keys it has seen.
#[derive(Clone, Default)]
struct Gateway(Arc<Mutex<Vec<String>>>);

impl Gateway {
    /// Charges, and returns the number of the charge.
    async fn charge(&self, key: String) -> Result<usize, Failure> {
        let mut keys = self.0.lock().unwrap();
        keys.push(key);
        Ok(keys.len())
    }

    fn charges(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

/// Runs work under the key `k`, and returns what became of it.
async fn work<T, F>(
    once: &Once,
    work: impl FnOnce(Attempt) -> F + Send + 'static,
) -> Result<T, OnceError<StepError<Failure>>>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    F: Future<Output = Stepped<T>> + Send + 'static,
{
    once.key("orders", "k").run(work).await.map(Ran::into_result)
}

#[track_caller]
fn why<T: std::fmt::Debug>(result: Result<T, OnceError<StepError<Failure>>>) -> StepError<Failure> {
    match result {
        Err(OnceError::Failed(error)) => error,
        other => panic!("no step failed: {other:?}"),
    }
}

#[tokio::test]
async fn a_finished_step_never_runs_again_and_the_next_attempt_continues_after_it() {
    let (once, gateway) = (Once::new(fresh_store()), Gateway::default());
    for attempts in 1..=3 {
        let own = gateway.clone();
        let order = work(&once, async move |attempt| {
            let mut charges = Vec::new();
            for step in 1..=3 {
                charges.push(attempt.step(&format!("charge {step}"), async |key| own.charge(key).await).await?);
                if step == attempt.number() as usize && step < 3 {
                    return Err(StepError::Failed("interrupted"));
                }
            }
            Ok(charges)
        });
        let order = order.await;
        assert_eq!(gateway.charges(), attempts);
        if attempts == 3 {
            assert_eq!(order.unwrap(), [1, 2, 3]);
        } else {
            assert!(matches!(why(order), StepError::Failed("interrupted")));
        }
    }
    let keys: HashSet<_> = gateway.0.lock().unwrap().iter().cloned().collect();
    assert_eq!(keys.len(), 3, "each step has its own key");
    assert!(keys.iter().all(|key| key.len() == 32 && key.bytes().all(|digit| digit.is_ascii_hexdigit())));
}

#[tokio::test]
async fn a_step_that_did_not_finish_runs_again_with_the_same_key() {
    let (once, gateway) = (Once::new(fresh_store()), Gateway::default());
    for attempt in 1..=2 {
        let own = gateway.clone();
        let charged = work(&once, async move |attempt| {
            let charge = async |key| match own.charge(key).await {
                Ok(_) if attempt.number() == 1 => Err("the response of the gateway was lost"),
                charge => charge,
            };
            attempt.step("charge", charge).await
        });
        assert_eq!(charged.await.is_ok(), attempt == 2);
    }
    let keys = gateway.0.lock().unwrap().clone();
    assert_eq!((keys.len(), &keys[0]), (2, &keys[1]));
}

#[tokio::test]
async fn a_handler_continues_after_its_steps_even_if_it_said_that_nothing_was_done() {
    let (layer, gateway) = (IdempotencyLayer::new(fresh_store()), Gateway::default());
    for (attempt, status) in [(1, 503), (2, 503), (3, 201)] {
        let own = gateway.clone();
        let called = call(&layer, "k", move |request| {
            let own = own.clone();
            async move {
                let run = request.extensions().get::<Attempt>().unwrap().clone();
                assert_eq!(run.number(), attempt);
                assert_eq!(run.step("charge", async |key| own.charge(key).await).await.unwrap(), 1);
                // By default, a 503 says that nothing was done.
                Ok(Response::builder().status(status).body(Full::default()).unwrap())
            }
        });
        assert_eq!(called.await.unwrap().status, status);
    }
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn steps_that_run_side_by_side_keep_their_places() {
    let (once, gateway) = (Once::new(fresh_store()), Gateway::default());
    for attempt in 1..=2 {
        let own = gateway.clone();
        let both = work(&once, async move |attempt| {
            let slow = attempt.step(
                "slow",
                async |key| {
                    if attempt.number() == 1 { Err("not yet") } else { own.charge(key).await }
                },
            );
            // It begins second, and finishes alone.
            let quick = attempt.step("quick", async |key| own.charge(key).await);
            let (slow, quick) = tokio::join!(slow, quick);
            Ok((slow?, quick?))
        });
        match both.await {
            Ok(charges) => assert_eq!((attempt, charges), (2, (2, 1))),
            error => assert!(matches!((attempt, why(error)), (1, StepError::Failed("not yet")))),
        }
    }
}

#[tokio::test]
async fn steps_that_were_renamed_or_changed_are_reported_and_nothing_runs() {
    let once = Once::new(fresh_store());
    let first = work(&once, async |attempt| {
        attempt.step("charge", async |_| Ok(7)).await?;
        attempt.step("label", async |_| Ok("secret".to_owned())).await?;
        attempt.step("map", async |_| Ok(HashMap::from([((1, 2), 3)]))).await?;
        Err::<(), _>(StepError::Failed("interrupted"))
    });
    assert!(matches!(why(first.await), StepError::BadResult(_)));

    /// What a later version of the program does.
    async fn later<T: Serialize + DeserializeOwned>(attempt: Attempt, names: &[&str]) -> Stepped<T> {
        for name in &names[1..] {
            attempt.step(name, async |_| Ok::<i32, Failure>(0)).await?;
        }
        attempt.step(names[0], async |_| panic!("it must not run")).await
    }
    let renamed = work(&once, async |attempt| later::<i32>(attempt, &["payment"]).await).await;
    let changed = work(&once, async |attempt| later::<String>(attempt, &["charge"]).await).await;
    let twice = work(&once, async |attempt| later::<i32>(attempt, &["charge", "charge"]).await).await;
    let quoting = work(&once, async |attempt| later::<i32>(attempt, &["label"]).await).await;
    let text = why(quoting).to_string();
    assert!(text.contains("type") && !text.contains("secret"), "it is logged: {text}");
    let no_json = work(&once, async |attempt| later::<i32>(attempt, &["map"]).await).await;
    let (empty, long) = ("", "x".repeat(256));
    let nameless = work(&once, async |attempt| later::<i32>(attempt, &[empty]).await).await;
    let too_long = work(&once, async move |attempt| later::<i32>(attempt, &[&long]).await).await;
    for (result, terms) in [
        (renamed.map(drop), &[r#""charge""#, r#""payment""#, " finished"][..]),
        (changed.map(drop), &[r#""charge""#, "type"]),
        (twice.map(drop), &[r#""charge""#, "two steps"]),
        (no_json.map(drop), &[r#""map""#, "JSON", "too large"]),
        (nameless.map(drop), &["255", " 0"]),
        (too_long.map(drop), &["255", " 256"]),
    ] {
        let error = why(result);
        assert!(matches!(error, StepError::Changed(_)), "{error:?}");
        assert!(terms.iter().all(|term| error.to_string().contains(term)), "{error}");
    }
    let done = work(&once, async |attempt| later::<i32>(attempt, &["charge"]).await).await;
    assert_eq!(done.unwrap(), 7, "the earlier version still finds its steps");
}

#[tokio::test]
async fn a_finished_step_is_found_in_any_order_and_within_another_one() {
    let (once, gateway) = (Once::new(fresh_store()), Gateway::default());
    for order in [["outer", "charge", "label"], ["label", "outer", "charge"], ["charge", "label", "outer"]] {
        let own = gateway.clone();
        let run = work(&once, async move |attempt| {
            for name in order {
                let (run, own) = (attempt.clone(), own.clone());
                let step = attempt.step(name, async move |key| {
                    if name == "outer" {
                        run.step("inner", async |key| own.charge(key).await).await.map_err(|_| "inner")?;
                    }
                    if run.number() == 1 && name == "label" { Err("not yet") } else { own.charge(key).await }
                });
                step.await?;
            }
            attempt.step("last", async |key| own.charge(key).await).await
        });
        let _ = run.await;
    }
    assert_eq!(gateway.charges(), 5, "each of them ran once");
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_in_tasks_that_begin_in_any_order_run_once() {
    for _ in 0..20 {
        let (once, gateway) = (Once::new(MemoryStore::new()), Gateway::default());
        for attempt in 1..=2 {
            let own = gateway.clone();
            let all = work(&once, async move |attempt| {
                let tasks = (0..4).map(|item| {
                    let (attempt, own) = (attempt.clone(), own.clone());
                    tokio::spawn(async move {
                        let charge = async |key| {
                            if item == 2 && attempt.number() == 1 { Err("not yet") } else { own.charge(key).await }
                        };
                        attempt.step(&format!("item {item}"), charge).await
                    })
                });
                join_all(tasks.collect::<Vec<_>>()).await.into_iter().map(Result::unwrap).collect::<Stepped<Vec<_>>>()
            });
            assert_eq!(all.await.is_ok(), attempt == 2);
        }
        assert_eq!(gateway.charges(), 4);
    }
}

#[tokio::test]
async fn a_step_that_failed_or_was_dropped_may_be_tried_again_with_its_key() {
    let (once, gateway) = (Once::new(fresh_store()), Gateway::default());
    let own = gateway.clone();
    let charged = work(&once, async move |attempt| {
        for tries in 1.. {
            let charge = attempt.step("charge", async |key| {
                own.charge(key).await?;
                if tries < 3 { std::future::pending().await } else { Ok("charged".to_owned()) }
            });
            if tries == 3 {
                return charge.await;
            }
            assert!(timeout(Duration::from_millis(5), charge).await.is_err());
        }
        unreachable!("the third try ends it")
    });
    assert_eq!(charged.await.unwrap(), "charged");
    let keys: HashSet<_> = gateway.0.lock().unwrap().iter().cloned().collect();
    assert_eq!(keys.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_step_is_written_again_until_the_store_is_back_and_reported_if_it_takes_too_long() {
    let (store, layer) = faulty();
    let (once, gateway) = (Once::from(layer.lease(Duration::from_secs(1)).wait(PATIENCE)), Gateway::default());
    let charge = |outages: usize| {
        let (own, store) = (gateway.clone(), Arc::clone(&store));
        work(&once, async move |attempt| {
            for _ in 0..outages {
                store.fail_next(Operation::Renew, Fault::BeforeEffect);
            }
            let charge = attempt.step("charge", async |key| own.charge(key).await).await?;
            if attempt.number() < 3 { Err(StepError::Failed("interrupted")) } else { Ok(charge) }
        })
    };
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    assert!(matches!(why(charge(0).await), StepError::Store(_)));
    store.heal();
    assert!(matches!(why(charge(3).await), StepError::Failed("interrupted")));
    assert_eq!((charge(0).await.unwrap(), gateway.charges()), (2, 2));
}

/// Takes over the record `k` from the run that has it. Returns the token of the new owner.
async fn take_over_steps(store: &MemoryStore) -> (RecordId, Token) {
    let id = RecordId::new(Scope::new("orders"), record("k").key().clone());
    let held = store.lookup(&id).await.unwrap().unwrap();
    let over = Lease { term: Duration::ZERO, unsettled: PATIENCE };
    assert_eq!(store.renew(&id, held.token, over, None).await.unwrap(), Fenced::Applied);
    let lease = Lease { term: PATIENCE, unsettled: PATIENCE };
    let claim = Claim::new(Token::random(), held.fingerprint, lease).replacing(held.token);
    assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { attempt: 2 }));
    (id, claim.token)
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_that_has_its_record_back_keeps_the_steps_that_another_one_has_finished() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::from(IdempotencyLayer::new(Arc::clone(&store)));
    let shared = Arc::clone(&store);
    let slow = work(&once, async move |attempt| {
        attempt.step("one", async |_| Ok(1)).await?;
        let (id, other) = take_over_steps(&shared).await;
        let steps = StoredResponse::of(&Response::new("\"one\" 0 1\n\"two\" 1 20\n\"three\" 2 30".into()));
        let over = Lease { term: Duration::ZERO, unsettled: PATIENCE };
        assert_eq!(shared.renew(&id, other, over, Some(&steps)).await.unwrap(), Fenced::Applied);
        attempt.step("two", async |_| Ok(2)).await?;
        Err::<(), _>(StepError::Failed("interrupted"))
    });
    assert!(matches!(why(slow.await), StepError::Failed("interrupted")));
    let next = work(&once, async |attempt| {
        let mut results = Vec::new();
        for step in ["one", "two", "three"] {
            results.push(attempt.step(step, async |_| -> Result<i32, Failure> { panic!("it is finished") }).await?);
        }
        Ok(results)
    });
    assert_eq!(next.await.unwrap(), [1, 2, 30]);
}

#[tokio::test(start_paused = true)]
async fn a_step_after_another_run_has_taken_over_is_reported_and_nothing_is_kept() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::from(IdempotencyLayer::new(Arc::clone(&store)));
    let other = Arc::clone(&store);
    let late = work(&once, async move |attempt| {
        let (id, _) = take_over_steps(&other).await;
        let charged = attempt.step("charge", async |_| Ok(7)).await;
        assert_eq!(other.lookup(&id).await.unwrap().unwrap().steps, None);
        charged
    });
    assert!(matches!(why(late.await), StepError::Lost));
}

#[tokio::test]
async fn steps_stay_when_the_writes_in_the_transaction_are_rolled_back() {
    let (ledger, gateway) = (Ledger::new(), Gateway::default());
    let once = Once::transactional(ledger.clone());
    for attempt in 1..=2 {
        let own = gateway.clone();
        let ordered = work(&once, async move |attempt| {
            let charge = attempt.step("charge", async |key| own.charge(key).await).await?;
            attempt.transaction::<Pen>().unwrap().write(format!("charge {charge} in attempt {}", attempt.number()));
            if attempt.number() == 1 { Err(StepError::Failed("interrupted")) } else { Ok(()) }
        });
        assert_eq!(ordered.await.is_ok(), attempt == 2);
    }
    assert_eq!((ledger.entries(), gateway.charges()), (vec!["charge 1 in attempt 2".to_owned()], 1));
}
