//! Helpers that call a store directly.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::Response;
use tower_idempotency::{
    Fingerprint, IdempotencyKey, Scope, Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Filter, Inspect, Lease, RecordId, State, StoreError, Summary, Token},
};

pub const LONG: Lease = Lease { term: Duration::from_secs(60), unsettled: Duration::from_secs(3600) };
pub const DAY: Duration = Duration::from_secs(86_400);

/// Bounds every wait, so that a fault fails a test and does not hang it.
const PATIENCE: Duration = Duration::from_secs(60);

pub fn id(key: &str) -> RecordId {
    RecordId::new(Scope::new("tenant"), IdempotencyKey::new(key).unwrap())
}

pub fn claim() -> Claim {
    Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), LONG)
}

/// Claims a key, and expects it to be free.
pub async fn claimed(store: &impl Store, key: &str) -> Token {
    let claim = claim();
    match store.claim(&id(key), &claim).await {
        Ok(Claimed::Acquired { attempt: 1 }) => claim.token,
        // The store has sent it again after a slow reply, and has met the first one.
        Ok(Claimed::Existing(record)) if (record.token, record.attempt) == (claim.token, 1) => claim.token,
        Ok(other) => panic!("{other:?}"),
        Err(error) => panic!("{}", told(&error)),
    }
}

pub async fn completed(store: &impl Store, key: &str, token: Token, body: &str) {
    let fenced = store.complete(&id(key), token, &answer(body), DAY).await;
    assert_eq!(fenced.unwrap_or_else(|error| panic!("{}", told(&error))), Fenced::Applied);
}

/// The response that the store keeps for a key.
pub async fn kept(store: &impl Store, key: &str) -> Option<StoredResponse> {
    match store.lookup(&id(key)).await.unwrap()?.state {
        State::Completed(response) => Some(response),
        State::InFlight { .. } | State::Abandoned { .. } => None,
    }
}

/// Reads every page, because on a Redis server that tests share, a page may hold none of this store's records.
pub async fn all_records(store: &dyn Inspect) -> Vec<Summary> {
    let mut after = None;
    let mut records = Vec::new();
    loop {
        let page = store.list(&Filter::new(), after.as_ref(), 1000).await.unwrap();
        records.extend(page.records);
        after = page.next;
        if after.is_none() {
            return records;
        }
    }
}

pub fn answer(body: &str) -> StoredResponse {
    StoredResponse::of(&Response::builder().status(201).body(Bytes::copy_from_slice(body.as_bytes())).unwrap())
}

/// The error and all its causes as one text.
pub fn told(error: &StoreError) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// Checks that a message has these names or technical terms, which a rewording would keep.
#[track_caller]
pub fn assert_mentions(message: &str, terms: &[&str]) {
    assert!(terms.iter().all(|term| message.contains(term)), "{message:?} lacks one of {terms:?}");
}

/// Repeats what fails while a server is away, until it succeeds.
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let start = Instant::now();
    loop {
        if let Some(done) = attempt().await {
            return done;
        }
        assert!(start.elapsed() < PATIENCE, "waited in vain: {what}");
        // Each attempt costs the other tests processor time, so a long wait makes fewer of them.
        tokio::time::sleep(Duration::from_millis(10) + start.elapsed() / 50).await;
    }
}

/// Runs all cases of `store_tests!` on one store. The macro would compile and set up the store for each of them.
pub async fn run_the_kit(store: &dyn Store) {
    for case in tower_idempotency::testing::CASES {
        println!("{}", case.name());
        case.run(store).await;
    }
}
