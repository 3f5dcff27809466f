//! A finished step never runs again, and the next attempt resumes after it.

use std::collections::{HashMap, HashSet};

use serde::{Serialize, de::DeserializeOwned};

use crate::engine::harness::*;

#[tokio::test]
async fn a_finished_step_never_runs_again_and_the_next_attempt_continues_after_it() {
    let (once, gateway) = (Once::new(fresh_store()), CountingGateway::default());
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
    let (once, gateway) = (Once::new(fresh_store()), CountingGateway::default());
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
    let (layer, gateway) = (rerunning(fresh_store()), CountingGateway::default());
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
    let (once, gateway) = (Once::new(fresh_store()), CountingGateway::default());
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

#[tokio::test]
async fn a_step_that_failed_or_was_dropped_may_be_tried_again_with_its_key() {
    let (once, gateway) = (Once::new(fresh_store()), CountingGateway::default());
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
    let (once, gateway) = (Once::from(layer.lease(Duration::from_secs(1)).wait(PATIENCE)), CountingGateway::default());
    let charge = |outages: usize| {
        let (own, store) = (gateway.clone(), Arc::clone(&store));
        work(&once, async move |attempt| {
            let charge = async |key| {
                for _ in 0..outages {
                    store.fail_next(Operation::Renew, Fault::BeforeEffect);
                }
                own.charge(key).await
            };
            let charge = attempt.step("charge", charge).await?;
            if attempt.number() < 3 { Err(StepError::Failed("interrupted")) } else { Ok(charge) }
        })
    };
    assert!(matches!(why(charge(1000).await), StepError::Store(_)));
    store.heal();
    assert!(matches!(why(charge(3).await), StepError::Failed("interrupted")));
    assert_eq!((charge(0).await.unwrap(), gateway.charges()), (2, 2));
}

/// Gateways store these keys, so the value never changes.
#[tokio::test]
async fn a_stable_key_depends_on_scope_key_and_name_alone() {
    let key = async |scope, key, input: &str, name: &'static str| {
        let work = Once::new(MemoryStore::new()).key(scope, key).input(input);
        work.run(async move |attempt| Ok::<_, ()>(attempt.stable_key(name))).await.unwrap().into_result()
    };
    for input in ["one", "another"] {
        assert_eq!(key("shop", "k", input, "charge").await, "b5b8600f08b6587b4da7745efc0ebea7");
    }
    let others = [("shop", "k", "charge"), ("sho", "pk", "charge"), ("shop", "l", "charge"), ("shop", "k", "label")];
    let keys = join_all(others.map(|(scope, id, name)| key(scope, id, "", name))).await;
    assert_eq!(HashSet::<_>::from_iter(keys).len(), 4);
}
