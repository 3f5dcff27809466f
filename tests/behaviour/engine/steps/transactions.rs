//! Which steps a write in the run's transaction belongs to, when steps and runs are nested.

use std::sync::Mutex;

use crate::engine::harness::*;

async fn book(attempt: Attempt) -> Result<(), ()> {
    attempt.transaction::<Pen>().unwrap().write(format!("booked in attempt {}", attempt.number()));
    Ok(())
}

#[tokio::test]
async fn a_step_around_one_that_has_used_the_transaction_runs_again_after_a_rollback() {
    let ledger = Ledger::new();
    let once = Once::transactional(ledger.clone());
    for number in 1..=2 {
        let ordered = once.key("tenant", "k").run(async |attempt| {
            attempt.step("order", |_| attempt.step("book", |_| book(attempt.clone()))).await.unwrap();
            if attempt.is_rerun() { Ok(()) } else { Err("interrupted") }
        });
        assert_eq!(ordered.await.is_ok(), number == 2);
    }
    assert_eq!(ledger.entries(), ["booked in attempt 2"]);
}

#[tokio::test]
async fn a_step_within_a_nested_run_fails_if_it_uses_the_outer_transaction() {
    for (is_outer_step, is_transactional) in [(false, false), (true, false), (true, true)] {
        let ledger = Ledger::new();
        let nested = if is_transactional { Once::transactional(Ledger::new()) } else { Once::new(MemoryStore::new()) };
        let booked = Arc::new(Mutex::new(None));
        let own = Arc::clone(&booked);
        let ordered = Once::transactional(ledger.clone()).key("tenant", "k").run(async move |outer| {
            let work = async move |inner: Attempt| {
                let write = book(outer.clone());
                let result = match is_outer_step {
                    true => outer.step("book", |_| write).await,
                    false => inner.step("book", async |_| tokio::spawn(write).await.unwrap()).await,
                };
                *own.lock().unwrap() = Some(result);
                Ok::<_, ()>(())
            };
            Ok::<_, ()>(nested.key("tenant", "nested").run(work).await.is_ok())
        });
        assert!(matches!(ordered.await, Err(OnceError::Refused(Rejection::NotCommitted))));
        assert!(matches!(*booked.lock().unwrap(), Some(Err(StepError::Changed(_)))), "{booked:?}");
        assert!(ledger.entries().is_empty());
    }
}

#[tokio::test]
async fn the_error_has_a_cause_if_a_spawned_nested_run_has_used_the_transaction() {
    let ordered = Once::transactional(Ledger::new()).key("tenant", "k").run(async |outer| {
        let nested = Once::new(MemoryStore::new()).key("tenant", "nested").run(|_| book(outer));
        Ok::<_, ()>(tokio::spawn(nested).await.unwrap().is_ok())
    });
    let error = ordered.detailed().await.unwrap_err();
    assert!(error.cause.as_ref().is_some_and(|cause| cause.is_rejected()), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn work_with_a_transaction_is_polled_only_when_it_was_woken() {
    let waited = Once::transactional(Ledger::new()).key("tenant", "k").run(async |_| {
        let mut wait = std::pin::pin!(sleep(Duration::from_secs(1)));
        let polls = Runs::default();
        let counted = std::future::poll_fn(|cx| {
            let polls = polls.count();
            wait.poll_unpin(cx).map(|()| Ok::<_, ()>(polls))
        });
        counted.await
    });
    assert_eq!(waited.await.unwrap(), Ran::Now(2));
}

#[tokio::test]
async fn steps_stay_when_the_writes_in_the_transaction_are_rolled_back() {
    let (ledger, gateway) = (Ledger::new(), CountingGateway::default());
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
