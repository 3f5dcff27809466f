//! A user's own store around an `EncryptedStore` forwards the keys of its fingerprints.

use async_trait::async_trait;
use tower_idempotency::store::{FingerprintKeys, Record, StoreError};

use super::app::*;

type Written = Result<Fenced, StoreError>;

#[derive(Debug)]
struct Wrapper<S>(S);

#[async_trait]
impl<S: Store> Store for Wrapper<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.0.claim(id, claim).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.0.renew(id, token, lease, steps).await
    }

    async fn complete(&self, id: &RecordId, token: Token, response: &StoredResponse, retention: Duration) -> Written {
        self.0.complete(id, token, response, retention).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Written {
        self.0.release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.0.lookup(id).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.0.purge(limit).await
    }

    fn fingerprint_keys(&self) -> Option<&dyn FingerprintKeys> {
        self.0.fingerprint_keys()
    }
}

#[tokio::test]
async fn a_wrapper_that_forwards_the_keys_keeps_fingerprints_keyed() {
    let store = fresh_store();
    let routes = sign_up(&Runs::default());
    let bare = layer(encrypted(&store, &[1]));
    let wrapped = layer(Wrapper(encrypted(&store, &[2, 1])));
    assert_eq!(send(&routes, &bare, "before", PASSWORD).await.status, 201);
    assert!(send(&routes, &wrapped, "before", PASSWORD).await.is_replay());
    assert_eq!(send(&routes, &wrapped, "before", OTHER_PASSWORD).await.problem(), "key-reused");

    assert_eq!(send(&routes, &wrapped, "after", PASSWORD).await.status, 201);
    assert!(is_keyed(&store, &id("after")).await);
}
