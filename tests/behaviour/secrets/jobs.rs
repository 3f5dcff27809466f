//! A `Once` keys its input, and finds its records and nested copies under any of its encryption keys, or without one.

use tower_idempotency::{Once, OnceError, OnceKey, Ran, Rejection, StepError};

use super::app::*;

fn job(store: impl Store, input: &str) -> OnceKey {
    Once::new(store).store_timeout(PATIENCE).key("anna", "k").input(input)
}

/// Returns a store with an interrupted record whose input is keyed with the key 1.
async fn with_keyed_record(input: &str) -> Fresh {
    let store = fresh_store();
    job(encrypted(&store, &[1]), input).run(async |_| Err::<(), _>(())).await.unwrap_err();
    assert!(is_keyed(&store, &id("k")).await);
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
async fn a_job_keeps_the_fingerprint_and_the_step_keys_of_a_record_that_is_not_keyed() {
    let store = fresh_store();
    let sent = step_key(job(store.clone(), "a")).await;
    let encrypting = |input| job(encrypted(&store, &[1]).accept_plain(), input);
    assert_eq!(step_key(encrypting("a")).await, sent);
    assert!(matches!(finish(encrypting("b"), 1).await, Err(OnceError::Refused(Rejection::Mismatch))));
    assert!(!is_keyed(&store, &id("k")).await);
}

#[tokio::test]
async fn a_job_without_an_input_has_the_same_step_keys_under_any_encryption_key() {
    let job = |store: Arc<dyn Store>| Once::new(store).store_timeout(PATIENCE).key("anna", "k");
    let sent = step_key(job(Arc::new(encrypted(&fresh_store(), &[1])))).await;
    assert_eq!(sent, step_key(job(Arc::new(MemoryStore::new()))).await);
}

/// Runs an attempt of an outer job that pays in a nested one, and returns what the nested job has returned.
async fn pay(store: &EncryptedStore<Fresh>, input: &str, result: u8) -> Result<Ran<u8>, OnceError<()>> {
    let nested = job(store.clone(), input);
    let outer = Once::new(store.clone()).store_timeout(PATIENCE).key("orders", "7");
    match outer.run(async move |_| Err::<(), _>(finish(nested, result).await)).await {
        Err(OnceError::Failed(nested)) => nested,
        other => panic!("{other:?}"),
    }
}

async fn expire_nested_record(store: &Fresh) {
    let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
    assert_eq!(store.forget(&id("k"), token).await.unwrap(), Fenced::Applied);
}

/// A store that writes plain gives a copy the key that 0.3.0 gave it.
#[tokio::test]
async fn the_copy_of_a_nested_job_outlives_its_record_across_any_change_of_the_encryption() {
    let stages: [fn(&Fresh) -> EncryptedStore<Fresh>; 3] = [
        |store| encrypted(store, &[1, 2]).write_plain(),
        |store| encrypted(store, &[1, 2]).accept_plain(),
        |store| encrypted(store, &[2, 1]).accept_plain(),
    ];
    for (first, second) in stages.iter().flat_map(|first| stages.iter().map(move |second| (first, second))) {
        let store = fresh_store();
        assert!(matches!(pay(&first(&store), "a", 1).await, Ok(Ran::Now(1))));
        expire_nested_record(&store).await;
        assert!(matches!(pay(&second(&store), "a", 2).await, Ok(Ran::Earlier(1))));

        let once = Once::new(second(&store)).store_timeout(PATIENCE);
        let nested = once.key("anna", "k").input("a");
        let finished = once.key("orders", "7").run(async |_| finish(nested, 3).await.map(Ran::into_result)).await;
        assert!(matches!(finished, Ok(Ran::Now(1))));
        assert_eq!((once.drain(PATIENCE).await, store.len().await), (0, 2), "a copy or a link is left");
    }
}

#[tokio::test]
async fn the_copy_of_a_nested_job_is_not_the_result_for_another_input() {
    let store = fresh_store();
    let encrypting = encrypted(&store, &[1]);
    assert!(matches!(pay(&encrypting, "a", 1).await, Ok(Ran::Now(1))));
    expire_nested_record(&store).await;
    assert!(matches!(pay(&encrypting, "b", 2).await, Ok(Ran::Now(2))));
    assert!(matches!(pay(&encrypting, "b", 3).await, Ok(Ran::Earlier(2))));
    expire_nested_record(&store).await;
    assert!(matches!(pay(&encrypting, "a", 4).await, Ok(Ran::Earlier(1))));
    expire_nested_record(&store).await;
    assert!(matches!(pay(&encrypting, "b", 5).await, Ok(Ran::Earlier(2))), "the second input has no copy");
}

#[tokio::test(start_paused = true)]
async fn a_second_input_does_not_run_again_after_its_retention_either() {
    let encrypting = encrypted(&Fresh::of("memory"), &[1]);
    let outer = Once::new(encrypting.clone()).retention(Duration::MAX).key("orders", "7");
    for (input, is_new) in [("a", true), ("b", true), ("b", false)] {
        let nested = job(encrypting.clone(), input);
        let ran = outer.clone().run(async |_| Err::<(), _>(finish(nested, 1).await.unwrap())).await;
        assert_eq!(matches!(ran, Err(OnceError::Failed(Ran::Now(_)))), is_new, "{input}");
        tokio::time::advance(Duration::from_secs(30 * 24 * 3600)).await;
    }
}

#[tokio::test]
async fn a_nested_job_does_not_run_again_while_the_encryption_key_of_its_copy_is_missing() {
    let store = fresh_store();
    assert!(matches!(pay(&encrypted(&store, &[1]), "a", 1).await, Ok(Ran::Now(1))));
    expire_nested_record(&store).await;
    let lacking = pay(&encrypted(&store, &[2]), "a", 2).await;
    assert!(matches!(lacking, Err(OnceError::Refused(Rejection::StoreUnavailable))), "{lacking:?}");
}
