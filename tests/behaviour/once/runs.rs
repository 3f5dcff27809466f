//! `Once` gives the layer's guarantees to work that is not an HTTP request.

use std::{collections::BTreeMap, future::pending, panic::AssertUnwindSafe};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use support::{log::Log, prelude::*};
use tower_idempotency::{KeyError, Once, OnceError, OnceFuture, Ran, Rejection};

/// A result with more than one field.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Receipt {
    run: usize,
    attempt: u32,
}

type Failure = &'static str;

fn once(store: &Fresh, options: impl FnOnce(IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh>) -> Once {
    Once::from(options(IdempotencyLayer::new(store.clone())))
}

/// Counts a run, and returns its receipt.
fn book(once: &Once, runs: &Runs, key: &str, input: &str) -> OnceFuture<Receipt, Failure> {
    let runs = runs.clone();
    once.key("orders", key)
        .input(input)
        .run(async move |attempt| Ok(Receipt { run: runs.count(), attempt: attempt.number() }))
}

/// Ends a run with an error.
fn fail(once: &Once, key: &str) -> OnceFuture<Receipt, Failure> {
    once.key("orders", key).input("chairs").run(async |_| Err("no response from the warehouse"))
}

#[track_caller]
fn refusal<T: std::fmt::Debug, E: std::fmt::Debug>(result: Result<Ran<T>, OnceError<E>>) -> Rejection {
    match result {
        Err(OnceError::Refused(rejection)) => rejection,
        other => panic!("not refused: {other:?}"),
    }
}

#[tokio::test]
async fn work_runs_once_for_each_scope_and_key_and_later_calls_get_its_result() {
    let (store, runs) = (fresh_store(), Runs::default());
    let once = once(&store, |layer| layer);
    let receipt = Receipt { run: 1, attempt: 1 };
    assert_eq!(book(&once, &runs, "7001", "chairs").await.unwrap(), Ran::Now(receipt.clone()));
    for _ in 0..3 {
        assert_eq!(book(&once, &runs, "7001", "chairs").await.unwrap(), Ran::Earlier(receipt.clone()));
    }
    let other = book(&once, &runs, "7001", "tables").await;
    let text = other.as_ref().unwrap_err().to_string();
    assert_eq!(text, "the work did not run, because its key was used for another input");
    assert_eq!(refusal(other), Rejection::Mismatch);
    assert!(matches!(book(&once, &runs, "7002", "chairs").await.unwrap(), Ran::Now(Receipt { run: 2, .. })));
    let other_scope = once.key("invoices", "7001").input("chairs").run(async |_| Ok::<_, Failure>(()));
    assert_eq!(other_scope.await.unwrap(), Ran::Now(()));
    assert_eq!((runs.total(), store.len().await), (2, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn of_many_consumers_of_one_message_one_works_and_the_others_get_its_result_or_are_told_to_come_back() {
    let (store, runs) = (fresh_store(), Runs::default());
    let consumers = [once(&store, |layer| layer.wait(PATIENCE)), once(&store, |layer| layer)];
    let (receipt, mut now) = (Receipt { run: 1, attempt: 1 }, 0);
    let all = consumers.iter().flat_map(|once| (0..8).map(|_| book(once, &runs, "7001", "chairs")));
    for ran in join_all(all).await {
        match ran {
            Ok(Ran::Now(own)) => {
                now += 1;
                assert_eq!(own, receipt);
            }
            Ok(Ran::Earlier(kept)) => assert_eq!(kept, receipt),
            refused => assert_eq!(refusal(refused).retry_after(), Some(1)),
        }
    }
    assert_eq!((now, runs.total()), (1, 1));
}

#[tokio::test]
async fn an_error_interrupts_the_run_unless_it_means_that_nothing_was_done() {
    let (store, runs) = (fresh_store(), Runs::default());
    let once = once(&store, |layer| layer);
    let nothing = fail(&once, "7001").nothing_done_if(|error| error.starts_with("no response"));
    assert!(matches!(nothing.await, Err(OnceError::Failed("no response from the warehouse"))));
    assert_eq!(store.len().await, 0, "the key is free");

    assert!(matches!(fail(&once, "7001").nothing_done_if(|_| false).await, Err(OnceError::Failed(_))));
    assert!(matches!(fail(&once, "7001").await, Err(OnceError::Failed(_))));
    assert_eq!(book(&once, &runs, "7001", "chairs").await.unwrap(), Ran::Now(Receipt { run: 1, attempt: 3 }));
}

#[tokio::test]
async fn after_a_panic_the_next_run_is_told() {
    let (store, runs) = (fresh_store(), Runs::default());
    let once = once(&store, |layer| layer);
    let panicking =
        once.key("orders", "7001").input("chairs").run(async |_| -> Result<Receipt, Failure> { panic!("as planned") });
    assert!(AssertUnwindSafe(panicking).catch_unwind().await.is_err());
    assert_eq!(book(&once, &runs, "7001", "chairs").await.unwrap(), Ran::Now(Receipt { run: 1, attempt: 2 }));
}

#[tokio::test]
async fn the_policy_of_the_layer_decides_about_interrupted_work_and_its_operators_settle_it() {
    let (store, runs) = (fresh_store(), Runs::default());
    let layer = IdempotencyLayer::new(store.clone()).on_abandoned(OnAbandoned::Refuse);
    let once = Once::from(layer.clone());
    let id = |key| tower_idempotency::store::RecordId::new(Scope::new("orders"), record(key).key().clone());
    for key in ["7001", "7002"] {
        assert!(fail(&once, key).await.is_err());
        assert_eq!(refusal(book(&once, &runs, key, "chairs").await), Rejection::OutcomeUnknown);
    }
    let receipt = Receipt { run: 70, attempt: 1 };
    let settled = Response::new(serde_json::to_vec(&receipt).unwrap().into());
    assert_eq!(layer.settle(&id("7001"), &settled).await.unwrap(), Settled::Done);
    assert_eq!(book(&once, &runs, "7001", "chairs").await.unwrap(), Ran::Earlier(receipt.clone()));
    assert_eq!(layer.release(&id("7002")).await.unwrap(), Settled::Done);
    assert_eq!(book(&once, &runs, "7002", "chairs").await.unwrap(), Ran::Now(Receipt { run: 1, attempt: 1 }));

    let found = OnAbandoned::ask(move |_| {
        let found = Response::new(serde_json::to_vec(&receipt).unwrap().into());
        async { Verdict::Respond(found) }
    });
    let asking = Once::from(layer.on_abandoned(found));
    assert!(fail(&asking, "7003").await.is_err());
    for _ in 0..2 {
        assert!(matches!(book(&asking, &runs, "7003", "chairs").await.unwrap(), Ran::Earlier(Receipt { run: 70, .. })));
    }
    assert_eq!(runs.total(), 1);
}

#[tokio::test]
async fn a_call_that_is_dropped_goes_on_and_a_drain_waits_for_it() {
    let (store, charges) = (fresh_store(), Charges::held());
    let once = once(&store, |layer| layer);
    let held = charges.clone();
    let work = once.key("orders", "7001").input("chairs").run(async move |_| {
        held.charge().await;
        Ok::<_, Failure>(7)
    });
    tokio::select! {
        _ = work => panic!("it is held"),
        () = charges.runs.reach(1) => {}
    }
    assert_eq!(once.drain(Duration::from_millis(1)).await, 1);
    charges.let_go(1);
    assert_eq!(once.drain(PATIENCE).await, 0);
    let kept = once.key("orders", "7001").input("chairs").run(async |_| pending::<Result<i32, Failure>>().await);
    assert_eq!(kept.await.unwrap(), Ran::Earlier(7));
}

/// Returns a result twice, with one run.
async fn keep<T: Serialize + DeserializeOwned + Clone + Send + 'static>(
    once: &Once,
    key: &str,
    result: T,
) -> [Result<Ran<T>, OnceError<Failure>>; 2] {
    let again = once.key("orders", key).run(async |_| pending().await);
    let first = once.key("orders", key).run(async move |_| Ok(result)).await;
    [first, again.await]
}

#[tokio::test]
async fn a_result_that_cannot_be_kept_is_not_lost_for_the_first_caller_and_its_work_never_runs_again() {
    let store = fresh_store();
    let once = once(&store, |layer| layer.response_limit(100));
    // In JSON, the keys of a map are strings.
    let [first, again] = keep(&once, "map", BTreeMap::from([((1, 2), 3)])).await;
    assert_eq!(first.unwrap().into_result().len(), 1);
    assert_eq!(refusal(again), Rejection::NotReplayable { status: StatusCode::OK });
    // With its quotes, this one has 100 bytes, and the next one has more.
    let [first, again] = keep(&once, "long", "x".repeat(98)).await;
    assert_eq!(first.unwrap().into_result(), again.unwrap().into_result());
    let [first, again] = keep(&once, "longer", "x".repeat(99)).await;
    assert_eq!(first.unwrap().into_result().len(), 99);
    assert_eq!(refusal(again), Rejection::NotReplayable { status: StatusCode::OK });
}

#[tokio::test]
async fn a_result_of_another_version_of_the_program_is_an_error_that_contains_it() {
    let (store, runs) = (fresh_store(), Runs::default());
    let once = once(&store, |layer| layer);
    assert_eq!(keep(&once, "7001", 7).await[0].as_ref().unwrap(), &Ran::Now(7));
    let error =
        once.key("orders", "7001").run(async |_| pending::<Result<Receipt, Failure>>().await).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("type"), "{text}");
    assert!(matches!(error, OnceError::Unreadable { json, .. } if json == "7"));
    assert_eq!(runs.total(), 0);
}

#[tokio::test]
async fn a_key_that_cannot_be_one_is_refused_before_anything_runs() {
    let (store, runs) = (fresh_store(), Runs::default());
    let once = once(&store, |layer| layer);
    for (key, error) in [("", KeyError::Empty), (&"7".repeat(256), KeyError::TooLong), ("é", KeyError::NotAscii)] {
        assert_eq!(refusal(book(&once, &runs, key, "").await), Rejection::KeyMalformed(error));
    }
    assert_eq!((runs.total(), store.len().await), (0, 0));
}

#[tokio::test]
async fn while_the_store_is_down_work_is_refused_or_runs_without_protection() {
    let (store, runs) = (Arc::new(Faulty::new(MemoryStore::new())), Runs::default());
    let layer = IdempotencyLayer::new(Arc::clone(&store));
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    let refused = book(&Once::from(layer.clone()), &runs, "7001", "").await;
    assert_eq!((refusal(refused), runs.total()), (Rejection::StoreUnavailable, 0));
    let proceeding = Once::from(layer.on_outage(OnOutage::Proceed));
    for run in 1..=2 {
        assert_eq!(book(&proceeding, &runs, "7001", "").await.unwrap(), Ran::Now(Receipt { run, attempt: 1 }));
    }
}

#[tokio::test]
async fn what_the_work_writes_commits_together_with_its_result() {
    let ledger = Ledger::new();
    let once = Once::transactional(ledger.clone());
    for (key, result) in [("7001", Ok(7)), ("7002", Err("too late"))] {
        for _ in 0..2 {
            let _ = once
                .key("orders", key)
                .run(async move |attempt| {
                    attempt.transaction::<Pen>().unwrap().write(key);
                    result
                })
                .await;
        }
    }
    assert_eq!(ledger.entries(), ["7001"]);
    assert_eq!(ledger.events(), ["committed", "rolled back", "abandoned", "rolled back", "abandoned"]);
}

#[tokio::test]
async fn one_key_in_two_scopes_stays_separate_in_every_operation_of_once() {
    support::two_scopes::stay_separate(fresh_store(), |layer, work| {
        let once = Once::from(layer).recover("jobs", support::two_scopes::recover);
        async move |user: u32, key: &str| {
            let work = work.clone();
            once.key(user.to_string(), key).run(|attempt| work.run(attempt)).await.ok().map(Ran::into_result)
        }
    })
    .await;
}

#[tokio::test]
async fn a_result_that_is_too_large_to_be_stored_is_logged() {
    for (length, warnings) in [(98, 0), (99, 1)] {
        let (log, _guard) = Log::start();
        let once = Once::from(IdempotencyLayer::new(MemoryStore::new()).response_limit(100));
        drop(keep(&once, "k", "x".repeat(length)).await);
        assert_eq!(log.events("result_not_stored", &["WARN"]).len(), warnings, "{length}");
    }
}
