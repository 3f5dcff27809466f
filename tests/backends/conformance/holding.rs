//! A transaction that holds a resource, such as a lock or a pooled connection, until it ends.

use async_trait::async_trait;
use tower_idempotency::{
    store::{ReceiptStatement, StoreError},
    testing::ApplicationTransaction,
};

/// Forwards to another transaction, and drops the resource after that transaction has committed or rolled back.
pub(super) struct HoldingTransaction {
    inner: Box<dyn ApplicationTransaction>,
    _resource: Box<dyn Send>,
}

impl HoldingTransaction {
    pub(super) fn new(inner: Box<dyn ApplicationTransaction>, resource: impl Send + 'static) -> Self {
        Self { inner, _resource: Box::new(resource) }
    }
}

#[async_trait]
impl ApplicationTransaction for HoldingTransaction {
    async fn execute(&mut self, statement: ReceiptStatement) -> Result<(), StoreError> {
        self.inner.execute(statement).await
    }

    async fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.inner.commit().await
    }
}
