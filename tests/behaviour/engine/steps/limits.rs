//! Steps in loops, with bad results and at their limits. `simulation` has them under faults.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Debug,
    future::pending,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use support::prelude::*;
use tower_idempotency::{Once, OnceError, Ran, Rejection, StepError};

use crate::engine::harness::*;

type Stepped<T> = Result<T, StepError<&'static str>>;

#[tokio::test]
async fn items_run_once_in_any_order_and_a_step_can_be_skipped() {
    let (once, runs) = (Once::new(fresh_store()), Runs::default());
    for (open, total) in [(vec![1, 2], 3), (vec![4, 2, 3], 5), (vec![], 6)] {
        let own = runs.clone();
        let ran = once.key("refunds", "k").run(async move |attempt| -> Stepped<usize> {
            let call = async |_| Ok(own.count());
            if attempt.is_rerun() {
                attempt.skip_step("lock");
            } else {
                attempt.step("lock", call).await?;
            }
            let attempt = &attempt;
            let refund =
                |line| attempt.item(&format!("line {line}"), move |_| attempt.step(&format!("refund {line}"), call));
            assert!(join_all(open.iter().map(refund)).await.iter().all(Result::is_ok));
            if open.is_empty() { attempt.step("mail", call).await } else { Err(StepError::Failed("interrupted")) }
        });
        assert_eq!((ran.await.is_ok(), runs.total()), (total == 6, total));
    }
}

#[tokio::test]
async fn an_error_after_a_dropped_step_is_an_interruption_unless_the_handler_says_done() {
    for (status, is_done, is_stored) in
        [(503, false, false), (500, false, false), (500, true, true), (201, false, true)]
    {
        let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Refuse);
        let handler = move |request: Request<_>| {
            let attempt = request.extensions().get::<Attempt>().unwrap().clone();
            async move {
                assert!(attempt.step("pay", |_| pending::<Result<(), ()>>()).now_or_never().is_none());
                let head = Response::builder().status(status);
                Ok(if is_done { head.extension(Outcome::Done) } else { head }.body(Full::default()).unwrap())
            }
        };
        assert_eq!(call(&layer, "k", handler).await.unwrap().status, status);
        let retry = call(&layer, "k", handler).await.unwrap();
        assert!(if is_stored { retry.is_replay() } else { retry.problem() == "outcome-unknown" }, "{retry:?}");
    }
}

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
async fn a_list_with_a_duplicate_id_stops_its_loop_midway_in_every_attempt() {
    let once = Once::new(MemoryStore::new()).resumable();
    let runs = Runs::default();
    for _ in 0..3 {
        let own = runs.clone();
        let ran = once.key("payouts", "k").run(async move |attempt| -> Stepped<()> {
            for id in [1, 2, 2, 3] {
                attempt.item(&format!("pay {id}"), async |_| Ok(own.count())).await?;
            }
            Ok(())
        });
        assert!(ran.await.is_err());
        assert_eq!(runs.total(), 2);
    }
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

#[tokio::test(start_paused = true)]
async fn no_step_starts_after_the_lease_has_ended() {
    let store = Arc::new(MemoryStore::new());
    let cut_off = Faulty::new(Arc::clone(&store));
    cut_off.fail_all(Operation::Renew, Fault::BeforeEffect);
    let charges = Runs::default();
    let charge_after = |seconds| {
        let charges = charges.clone();
        async move |attempt: Attempt| {
            sleep(Duration::from_secs(seconds)).await;
            attempt.step("charge", async move |_| Ok::<_, ()>(charges.count())).await
        }
    };
    let slow = tokio::spawn(Once::new(cut_off).lease(Duration::from_secs(3)).key("shop", "k").run(charge_after(10)));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(Once::new(store).key("shop", "k").run(charge_after(0)).await.unwrap().into_result(), 1);
    let _ = slow.await.unwrap();
    assert_eq!(charges.total(), 1);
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
