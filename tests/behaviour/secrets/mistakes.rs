//! If a record cannot be decrypted, the log says that encryption is the cause.

use tower_idempotency::Once;

use super::app::*;

/// Returns instances that cannot read what key 1 has encrypted, each with a part of the cause that it has to log.
fn misconfigured(store: &Arc<MemoryStore>) -> [(Arc<dyn Store>, &'static str); 3] {
    [
        (Arc::new(encrypted(store, &[2])), "key 1, which is missing"),
        (Arc::new(EncryptedStore::new(store.clone(), EncryptionKeys::new(1, [9; 32]))), "key 1 is wrong"),
        (store.clone(), "encrypt"),
    ]
}

#[track_caller]
fn assert_logged_once(log: &Log, cause: &str) {
    let warnings = log.events("store_call_failed", &["WARN", "`EncryptedStore`"]);
    assert_eq!(warnings.len(), 1, "{}", log.text());
    assert!(warnings[0].split_once("cause=").is_some_and(|(_, logged)| logged.contains(cause)), "{warnings:?}");
    assert!(["0101010", "0202020", "0909090", "anna", TOKEN].iter().all(|secret| !warnings[0].contains(secret)));
}

async fn fail_after_a_step(attempt: Attempt) -> Result<(), StatusCode> {
    attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
    Err(StatusCode::SERVICE_UNAVAILABLE)
}

#[tokio::test(start_paused = true)]
async fn a_layer_names_a_missing_key_a_wrong_key_and_a_missing_wrapper() {
    for routes in [sign_up(&Runs::default()), Router::new().route("/", post(fail_after_a_step))] {
        let store = Arc::new(MemoryStore::new());
        send(&routes, &layer(encrypted(&store, &[1])).resumable(), "k", "{}").await;
        for (store, cause) in misconfigured(&store) {
            let (log, _guard) = Log::start();
            let retry = send(&routes, &layer(store).resumable().without_search(), "k", "{}").await;
            assert_eq!(retry.problem(), "record-damaged");
            assert_logged_once(&log, cause);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_names_a_missing_key_a_wrong_key_and_a_missing_wrapper() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(encrypted(&store, &[1])).resumable();
    once.key("anna", "completed").run(async |_| Ok::<_, ()>(())).await.unwrap();
    once.key("anna", "interrupted").run(fail_after_a_step).await.unwrap_err();
    for key in ["completed", "interrupted"] {
        for (store, cause) in misconfigured(&store) {
            let (log, _guard) = Log::start();
            Once::new(store).resumable().without_search().key("anna", key).run(fail_after_a_step).await.unwrap_err();
            assert_logged_once(&log, cause);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_record_is_named_unless_the_store_accepts_it() {
    let (log, _guard) = Log::start();
    let store = Arc::new(MemoryStore::new());
    let routes = sign_up(&Runs::default());
    send(&routes, &layer(store.clone()), "k", "{}").await;
    assert!(send(&routes, &layer(encrypted(&store, &[1]).accept_plain()), "k", "{}").await.is_replay());
    assert_eq!(send(&routes, &layer(encrypted(&store, &[1])), "k", "{}").await.problem(), "record-damaged");
    assert_logged_once(&log, "not encrypted");
}
