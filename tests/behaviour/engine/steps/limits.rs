//! Steps with bad results and at their limits. `simulation` has them under faults.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Debug,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::engine::harness::*;

/// Checks what two attempts of a step, and two calls of `Once`, make of a result.
async fn round_trip<T>(once: &Once, value: T, flaw: Option<&str>)
where
    T: Serialize + DeserializeOwned + Debug + Clone + Send + 'static,
{
    let (key, runs) = (std::any::type_name::<T>(), Runs::default());
    for number in 1..=2 {
        let (result, own) = (value.clone(), runs.clone());
        let work = move || {
            own.count();
            std::future::ready(Ok::<_, ()>(result))
        };
        let step = work.clone();
        let ran =
            once.key_from("step", key).run(async |attempt| Err::<(), _>(attempt.step("s", |_| step()).await.map(drop)));
        match (ran.await, flaw, number) {
            (Err(OnceError::Failed(Err(StepError::BadResult(why)))), Some(flaw), 1) => {
                assert!(why.contains(flaw), "{why}")
            }
            (Err(OnceError::Failed(Err(StepError::Changed(_)))), Some(_), 2)
            | (Err(OnceError::Failed(Ok(()))), None, _) => {}
            other => panic!("{key}: {other:?}"),
        }
        match (once.key_from("once", key).run(|_| work()).await, flaw, number) {
            (Ok(_), None, _) | (Ok(Ran::Now(_)), Some("too large" | "written"), 1) => {}
            (Err(OnceError::Unreadable { .. }), Some(_), _) => {}
            (Err(OnceError::Refused(Rejection::NotReplayable { .. })), Some(_), 2) => {}
            other => panic!("{key}: {other:?}"),
        }
        assert_eq!(runs.total(), 2, "{key}");
    }
}

#[tokio::test]
async fn a_result_that_does_not_survive_is_reported_in_attempt_1_and_its_work_never_runs_again() {
    #[derive(Debug, Clone, Serialize, Deserialize)]
    struct Charge {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        refunds: Vec<String>,
    }
    let once = Once::new(fresh_store());
    round_trip(&once, (u128::MAX, 0.1 + 0.2, 0.1_f32, BTreeMap::from([(7, "a\nb".to_owned())])), None).await;
    round_trip(&once, (0..100).collect::<HashSet<u8>>(), None).await;
    round_trip(&once, serde_json::json!({ "a": [1, -1, 1.0, null] }), None).await;
    round_trip(&once, Some(()), Some("another value")).await;
    round_trip(&once, vec![Some(None::<u8>)], Some("another value")).await;
    round_trip(&once, Some(f64::NAN), Some("another value")).await;
    round_trip(&once, f64::NAN, Some("read back")).await;
    round_trip(&once, Charge { refunds: vec![] }, Some("read back")).await;
    round_trip(&once, BTreeMap::from([((1, 2), 3)]), Some("written")).await;
    round_trip(&once, "x".repeat(1 << 20), Some("too large")).await;
}

#[tokio::test]
async fn a_step_past_the_limit_is_refused_before_it_runs_and_a_higher_limit_continues() {
    let (once, runs) = (Once::new(fresh_store()), Runs::default());
    for limit in [3, 5] {
        let own = runs.clone();
        let ran = once.clone().max_steps(limit).key("payouts", "k").run(async move |attempt| -> Stepped<()> {
            for item in 0..5 {
                attempt.item(&format!("pay {item}"), async |_| Ok(own.count())).await?;
            }
            Ok(())
        });
        let is_refused = ran.await.is_err_and(|error| {
            let text = error.to_string();
            matches!(error, OnceError::Failed(StepError::TooMany(3))) && text.contains('3') && text.contains("`Once`")
        });
        assert_eq!((is_refused, runs.total()), (limit == 3, limit));
    }
}

#[tokio::test]
async fn the_results_of_a_run_may_have_a_mebibyte_together_and_so_may_an_operators_result() {
    let once = Once::new(MemoryStore::new()).resumable();
    let kibibytes = |number: usize| "x".repeat(number << 10);
    let ran = once.key("tenant", "large").run(async move |attempt| -> Stepped<()> {
        attempt.step("first", async |_| Ok::<_, ()>(kibibytes(600))).await.unwrap();
        attempt.step("second", async |_| Ok(kibibytes(600))).await.map(drop)
    });
    assert!(matches!(ran.await, Err(OnceError::Failed(StepError::BadResult(_)))));

    let fail = async |attempt: Attempt| attempt.step("charge", async |_| Err::<String, _>("timeout")).await;
    once.key("tenant", "k").run(fail).await.unwrap_err();
    let id = support::calls::id("k");
    assert!(once.settle_step(&id, "charge", &kibibytes(1024)).await.unwrap_err().is_rejected());
    assert_eq!(once.settle_step(&id, "charge", &kibibytes(1000)).await.unwrap(), Settled::Done);
}
