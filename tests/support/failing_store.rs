//! A store that always fails.

use std::time::Duration;

use async_trait::async_trait;
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, StoreError, Token},
};

/// A store whose errors quote everything.
#[derive(Debug)]
pub struct FailingStore(pub fn(String) -> StoreError);

impl FailingStore {
    fn fail<T>(&self, id: &RecordId) -> Result<T, StoreError> {
        Err((self.0)(format!("({}, {}) breaks a constraint", id.scope().as_str(), id.key().as_str())))
    }
}

#[async_trait]
impl Store for FailingStore {
    async fn claim(&self, id: &RecordId, _: &Claim) -> Result<Claimed, StoreError> {
        self.fail(id)
    }

    async fn renew(&self, id: &RecordId, _: Token, _: Lease, _: Option<&StoredResponse>) -> Result<Fenced, StoreError> {
        self.fail(id)
    }

    async fn complete(&self, id: &RecordId, _: Token, _: &StoredResponse, _: Duration) -> Result<Fenced, StoreError> {
        self.fail(id)
    }

    async fn release(&self, id: &RecordId, _: Token) -> Result<Fenced, StoreError> {
        self.fail(id)
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.fail(id)
    }

    async fn purge(&self, _: usize) -> Result<usize, StoreError> {
        Ok(0)
    }
}
