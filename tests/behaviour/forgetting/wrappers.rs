//! Erasing and forgetting through caches and encryption.

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use support::calls::{answer, claimed, completed, id, kept};
use tokio::time::{advance, timeout};
use tower_idempotency::{
    CachedStore, EncryptedStore, EncryptionKeys, IdempotencyLayer, MemoryStore, Once, Settled, Store, StoredResponse,
    testing::{Fault, Faulty, Operation},
};

fn encrypted<S>(store: S, number: u8) -> EncryptedStore<S> {
    EncryptedStore::new(store, EncryptionKeys::new(number.into(), [number; 32]))
}

fn status() -> StoredResponse {
    StoredResponse::not_replayable(StatusCode::CREATED)
}

async fn complete(store: &impl Store, key: &str) {
    completed(store, key, claimed(store, key).await, "Anna").await;
}

mod in_memory {
    tower_idempotency::forget_tests!(super::MemoryStore::new());
    tower_idempotency::amend_tests!(super::MemoryStore::new());
}

mod within_all_wrappers {
    use super::*;

    tower_idempotency::forget_tests!(Box::new(CachedStore::new(encrypted(
        Arc::new(Faulty::new(MemoryStore::new())),
        1
    ))));
    tower_idempotency::amend_tests!(Box::new(CachedStore::new(encrypted(
        Arc::new(Faulty::new(MemoryStore::new())),
        1
    ))));
}

#[tokio::test]
async fn an_encrypted_response_is_erased_only_with_its_key() {
    let store = Arc::new(MemoryStore::new());
    let service = encrypted(Arc::clone(&store), 1);
    complete(&service, "k").await;
    for stranger in [Once::new(Arc::clone(&store)), Once::new(encrypted(Arc::clone(&store), 2))] {
        assert!(stranger.erase(&id("k")).await.unwrap_err().is_damaged());
        assert_eq!(stranger.erase_scope(id("k").scope()).await.unwrap().unreadable, 1);
    }
    assert_eq!(kept(&service, "k").await, Some(answer("Anna")));
    assert_eq!(Once::new(service.clone()).erase(&id("k")).await.unwrap(), Settled::Done);
    assert_eq!(kept(&service, "k").await, Some(status()));
}

#[tokio::test(start_paused = true)]
async fn a_completion_whose_reply_arrives_after_the_erasure_is_not_cached() {
    let faulty = Arc::new(Faulty::new(MemoryStore::new()));
    let store = CachedStore::new(Arc::clone(&faulty));
    let token = claimed(&store, "k").await;
    faulty.fail_next(Operation::Complete, Fault::DelayAfter(Duration::from_secs(1)));
    let (once, id) = (Once::new(store.clone()), id("k"));
    let ((), erased) = tokio::join!(biased; completed(&store, "k", token, "Anna"), once.erase(&id));
    assert_eq!(erased.unwrap(), Settled::Done);
    assert_eq!(kept(&store, "k").await, Some(status()));
}

#[tokio::test(start_paused = true)]
async fn an_erasure_whose_reply_never_arrives_removes_the_copy() {
    let faulty = Arc::new(Faulty::new(MemoryStore::new()));
    let store = CachedStore::new(Arc::clone(&faulty));
    complete(&store, "k").await;
    faulty.fail_next(Operation::Complete, Fault::HangAfter);
    timeout(Duration::from_millis(1), Once::new(store.clone()).erase(&id("k"))).await.unwrap_err();
    assert_eq!(kept(&store, "k").await, Some(status()));
}

#[tokio::test(start_paused = true)]
async fn the_cache_of_another_process_replays_its_copy_until_its_max_age() {
    let store = Arc::new(MemoryStore::new());
    let other = CachedStore::new(Arc::clone(&store)).max_age(Duration::from_secs(60));
    complete(&other, "k").await;
    assert_eq!(Once::new(store).erase(&id("k")).await.unwrap(), Settled::Done);
    assert_eq!(kept(&other, "k").await, Some(answer("Anna")));
    advance(Duration::from_secs(60)).await;
    assert_eq!(kept(&other, "k").await, Some(status()));
}

#[tokio::test]
async fn a_stale_copy_never_forgets_the_second_run_of_a_key() {
    let store = Arc::new(MemoryStore::new());
    let stale = CachedStore::new(Arc::clone(&store));
    complete(&stale, "k").await;
    assert_eq!(IdempotencyLayer::new(Arc::clone(&store)).forget(&id("k")).await.unwrap(), Settled::Done);
    complete(&store, "k").await;
    assert_eq!(IdempotencyLayer::new(stale).forget(&id("k")).await.unwrap(), Settled::Completed);
    assert_eq!(kept(&store, "k").await, Some(answer("Anna")));
}
