//! The options, keys and errors of `Once`, and the time limit of a run.

use std::{error::Error, future::pending, io};

use support::{
    calls::{DAY, all_records},
    prelude::*,
};
use tower_idempotency::{Fingerprint, Once, OnceError, Ran, Rejection, StepError, store::StoreError};

async fn number(attempt: Attempt) -> Result<u32, &'static str> {
    Ok(attempt.number())
}

async fn hang(_: Attempt) -> Result<u32, &'static str> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_a_call_waits_at_most_for_a_default_lease_and_never_runs_before_the_lease_ends() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(Arc::clone(&store));
    let lease = Lease { term: Duration::from_secs(270), unsettled: PATIENCE };
    let dead = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease);
    let _ = store.claim(&once.key("orders", "k").id().unwrap(), &dead).await.unwrap();
    let start = Instant::now();

    assert!(matches!(once.key("orders", "k").run(number).await, Err(OnceError::Refused(Rejection::InFlight))));
    assert_eq!(start.elapsed().as_secs(), 181);
    assert_eq!(once.key("orders", "k").run(number).await.unwrap(), Ran::Now(2));
    assert!(start.elapsed() >= lease.term);
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_a_call_waits_for_the_lease_or_tells_how_long_it_lasts() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(Arc::clone(&store));
    let lease = Lease { term: Duration::from_secs(30), unsettled: PATIENCE };
    let dead = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease);
    let _ = store.claim(&once.key("orders", "k").id().unwrap(), &dead).await.unwrap();
    sleep(Duration::from_millis(7500)).await;

    let refused = once.clone().no_wait().key("orders", "k").run(number).detailed().await.unwrap_err();
    assert!(matches!(refused.error, OnceError::Refused(Rejection::InFlight)));
    assert_eq!((refused.retry_after, refused.attempt), (Some(Duration::from_secs(23)), None));
    assert_eq!(once.key("orders", "k").run(number).await.unwrap(), Ran::Now(2));
}

#[tokio::test]
async fn hung_work_ends_as_interrupted_after_the_run_timeout() {
    let layer = IdempotencyLayer::new(fresh_store()).run_timeout(Duration::from_millis(20));
    let once = Once::from(layer.clone());
    assert!(matches!(once.key("jobs", "k").run(hang).await, Err(OnceError::Refused(Rejection::TimedOut))));
    assert_eq!(once.key("jobs", "k").run(number).await.unwrap(), Ran::Now(2));

    assert_eq!(call(&layer, "handler", |_| pending()).await.unwrap().problem(), "timed-out");
    for kind in ["text/plain", "text/event-stream"] {
        let hung = service_fn(move |_| async move {
            Ok::<_, Infallible>(framed(Response::builder().header("content-type", kind), stream::pending()))
        });
        let request = Request::post("/pay").header("idempotency-key", kind).body(Full::<Bytes>::from("{}")).unwrap();
        let response = layer.layer(hung).oneshot(request).await.unwrap();
        assert!(response.status() == 503 || response.collect().await.is_err());
    }
    let patient = layer.run_timeout(PATIENCE).on_abandoned(OnAbandoned::Rerun);
    for key in ["handler", "text/plain", "text/event-stream"] {
        assert_eq!(charge(&patient, key, &Charges::free()).await.headers["x-attempt"], "2");
    }
}

#[tokio::test]
async fn interrupted_work_is_settled_or_released() {
    let once = Once::new(fresh_store()).on_abandoned(OnAbandoned::Refuse);
    let [paid, unpaid] = [1, 2].map(|number| once.key_from("payouts", number));
    for key in [&paid, &unpaid] {
        assert!(key.clone().run(async |_| Err::<u32, _>("timeout")).await.is_err());
    }
    assert_eq!(once.settle(&paid.id().unwrap(), &7).await.unwrap(), Settled::Done);
    assert_eq!(once.release(&unpaid.id().unwrap()).await.unwrap(), Settled::Done);
    assert_eq!((paid.run(number).await.unwrap(), unpaid.run(number).await.unwrap()), (Ran::Earlier(7), Ran::Now(1)));
}

#[tokio::test]
async fn any_text_or_number_can_be_a_key() {
    // Records are stored under it, so it never changes.
    const HASH: &str = "~sha256:2243f37d5f047d54104ebd0e11f5e21904b0078bb6964ffacc1b68ff3675e6df";
    let once = Once::new(fresh_store());
    assert_eq!(once.key_from("files", "invoices/Müller 2026.pdf").id(), once.key("files", HASH).id());
    assert_eq!(once.key_from("files", 7001).id(), once.key("files", "7001").id());
    assert!(once.key_from("files", "").id().is_err() && once.key_from("files", " \n").id().is_err());
    for key in ["invoices/Müller 2026.pdf", HASH, &"x".repeat(300), &"x".repeat(301), "a\0b"] {
        for expected in [Ran::Now(1), Ran::Earlier(1)] {
            assert_eq!(once.key_from("files", key).run(number).await.unwrap(), expected);
        }
    }
}

#[tokio::test]
async fn errors_keep_their_sources() {
    let once = Once::new(MemoryStore::new());
    let own = || StoreError::unavailable(io::Error::other("the cause"));
    let flat = once.key("a", "k").run(async move |attempt| {
        attempt.step("s", async |_| Err::<(), BoxError>(own().into())).await.map_err(StepError::flatten)
    });
    let boxed = once.key("b", "k").run(async move |attempt| {
        attempt.step("s", async |_| Err::<(), _>(own())).await.map_err(StepError::into_boxed)
    });
    for error in [flat.await.unwrap_err().flatten(), boxed.await.unwrap_err().into_boxed()] {
        assert!(error.is::<StoreError>());
        assert_eq!(error.source().unwrap().to_string(), "the cause");
    }
    assert!(StepError::<String>::Store(own()).source().unwrap().is::<StoreError>());
    assert!(once.key("a", "").run(number).await.unwrap_err().source().unwrap().is::<Rejection>());
}

#[tokio::test(start_paused = true)]
async fn a_drain_counts_the_runs_of_every_clone_and_each_keeps_its_lease() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(Arc::clone(&store));
    let keys = [once.key("jobs", "long"), once.clone().lease(Duration::from_millis(300)).key("jobs", "short")];
    for key in &keys {
        assert!(timeout(Duration::from_secs(1), key.clone().run(hang)).await.is_err());
    }
    assert_eq!(once.drain(Duration::from_secs(44)).await, 2);
    for key in keys {
        assert!(matches!(store.lookup(&key.id().unwrap()).await.unwrap().unwrap().state, State::InFlight { .. }));
    }
}

#[tokio::test(start_paused = true)]
async fn no_task_and_no_store_outlives_the_last_clone() {
    for purges in [false, true] {
        let store = Arc::new(MemoryStore::new());
        let once = Once::new(Arc::clone(&store));
        let once = if purges { once } else { once.without_purge() };
        once.key("jobs", "k").run(number).await.unwrap();
        drop(once);
        // The purge has the store until the runtime has dropped its task.
        assert!(purges || Arc::strong_count(&store) == 1);
        sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&store), 1);
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_finishes_its_batch_after_its_once_is_dropped() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let second = Duration::from_secs(1);
    Once::new(Arc::clone(&store)).without_purge().retention(second).key("jobs", "old").run(number).await.unwrap();
    // The old record expires only after the next claim, because a claim may remove expired records too.
    store.fail_next(Operation::Purge, Fault::DelayBefore(2 * second));
    Once::new(Arc::clone(&store)).key("jobs", "new").run(move |_| sleep(second).map(Ok::<_, ()>)).await.unwrap();
    assert_eq!(store.inner().len(), 2);
    sleep(2 * second).await;
    assert_eq!((store.inner().len(), Arc::strong_count(&store)), (1, 1));
}

#[tokio::test]
async fn the_longest_duration_overflows_nothing() {
    let once = Once::new(fresh_store())
        .retention(Duration::MAX)
        .store_timeout(Duration::MAX)
        .run_timeout(Duration::MAX)
        .on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun));
    assert!(once.key("jobs", "k").run(async |_| Err::<u32, _>(())).await.is_err());
    let ran = once.key("jobs", "k").run(async |attempt| attempt.step("s", |_| number(attempt.clone())).await);
    assert_eq!((ran.await.unwrap(), once.drain(Duration::MAX).await), (Ran::Now(2), 0));
}

#[tokio::test]
async fn by_default_a_result_is_kept_for_14_days_unless_the_store_is_in_memory() {
    // The store of the tests never says that it is in memory.
    let (durable, memory) = (fresh_store(), Arc::new(MemoryStore::new()));
    Once::new(durable.clone()).key("jobs", "k").run(number).await.unwrap();
    Once::new(Arc::clone(&memory)).key("jobs", "k").run(number).await.unwrap();
    for (records, days) in [(all_records(&durable).await, 14), (all_records(&*memory).await, 1)] {
        assert!(records[0].expires_in.abs_diff(days * DAY) < PATIENCE, "{records:?}");
    }
}
