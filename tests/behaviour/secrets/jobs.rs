//! A `Once` recognizes a record whose input is keyed, but creates no such record.

use tower_idempotency::{Once, OnceError, OnceKey, Ran, Rejection, StepError};

use super::app::*;

fn job(store: impl Store, input: &str) -> OnceKey {
    Once::new(store).store_timeout(PATIENCE).key("anna", "k").input(input)
}

/// Returns a store with an interrupted record whose input is keyed with the key 1.
async fn with_keyed_record(input: &str) -> Fresh {
    let other = Arc::new(MemoryStore::new());
    job(other.clone(), input).run(async |_| Ok::<_, ()>(())).await.unwrap();
    let plain = other.lookup(&id("k")).await.unwrap().unwrap().fingerprint;
    let store = fresh_store();
    let keyed = encrypted(&store, &[1]).fingerprint_keys().unwrap().keyed(1, &id("k"), plain).unwrap();
    let claim = Claim::new(Token::random(), keyed, Lease { term: PATIENCE, unsettled: PATIENCE });
    assert!(matches!(store.claim(&id("k"), &claim).await.unwrap(), Claimed::Acquired { .. }));
    end_lease_of(&store, &id("k")).await;
    store
}

/// Runs a job whose step fails, and returns the key of that step.
async fn step_key(job: OnceKey) -> String {
    let work = async |attempt: Attempt| attempt.step("charge", async |key| Err::<(), _>(key)).await;
    match job.run(work).await {
        Err(OnceError::Failed(StepError::Failed(key))) => key,
        other => panic!("{other:?}"),
    }
}

async fn finish(job: OnceKey, result: u8) -> Result<Ran<u8>, OnceError<()>> {
    job.run(async move |_| Ok(result)).await
}

#[tokio::test]
async fn a_job_resumes_and_replays_a_record_whose_input_is_keyed() {
    let store = with_keyed_record("a").await;
    let sent = step_key(job(encrypted(&store, &[1]), "a")).await;
    let rotated = |input| job(encrypted(&store, &[2, 1]), input);
    assert_eq!(step_key(rotated("a")).await, sent);
    assert_ne!(step_key(job(MemoryStore::new(), "a")).await, sent, "it depends on the stored fingerprint");

    assert!(matches!(finish(rotated("b"), 1).await, Err(OnceError::Refused(Rejection::Mismatch))));
    let work = async |attempt: Attempt| attempt.step("charge", async |_| Ok::<_, ()>(())).await.map(|()| 2);
    assert!(matches!(rotated("a").run(work).await, Ok(Ran::Now(2))));
    assert!(matches!(finish(rotated("a"), 3).await, Ok(Ran::Earlier(2))));
    assert!(is_keyed(&store, &id("k")).await);
}

#[tokio::test]
async fn a_job_that_lacks_the_key_of_its_record_is_not_told_that_its_input_differs() {
    let store = with_keyed_record("a").await;
    for job in [job(encrypted(&store, &[2]), "a"), job(store.clone(), "a")] {
        let (log, _guard) = Log::start();
        assert!(matches!(finish(job, 1).await, Err(OnceError::Refused(Rejection::RecordDamaged))));
        assert!(!cfg!(feature = "full") || log.text().contains("encryption key 1"), "{}", log.text());
    }
}

#[tokio::test]
async fn the_copy_of_a_nested_job_with_a_keyed_input_outlives_its_record() {
    let store = with_keyed_record("a").await;
    let deliver = async |result: u8| {
        let nested = job(encrypted(&store, &[1]), "a");
        let outer = Once::new(encrypted(&store, &[1])).store_timeout(PATIENCE).key("orders", "7");
        match outer.run(async move |_| Err::<(), _>(finish(nested, result).await)).await {
            Err(OnceError::Failed(nested)) => nested,
            other => panic!("{other:?}"),
        }
    };
    assert!(matches!(deliver(1).await, Ok(Ran::Now(1))));
    assert!(matches!(deliver(2).await, Ok(Ran::Earlier(1))));
    let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
    assert_eq!(store.forget(&id("k"), token).await.unwrap(), Fenced::Applied);
    assert!(matches!(deliver(3).await, Ok(Ran::Earlier(1))));
    assert!(!is_keyed(&store, &id("k")).await);
}

/// The previous release would reject the redelivery of such a job as a mismatch, and its consumer would drop it.
#[tokio::test]
async fn a_job_creates_no_record_whose_input_is_keyed() {
    let store = fresh_store();
    finish(job(encrypted(&store, &[1]), "a"), 1).await.unwrap();
    assert!(!is_keyed(&store, &id("k")).await);
}
