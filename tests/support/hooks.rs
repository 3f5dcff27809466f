//! A store that forwards each call to another store, except for the calls that a test overrides.

use std::{
    fmt::Debug,
    ops::{Deref, DerefMut},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tower_idempotency::{
    Store, StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, ReceiptStatement, Record, RecordId, StoreError,
        Token,
    },
};

pub type Written = Result<Fenced, StoreError>;
pub type Receipts = Result<Option<Vec<StoredResponse>>, StoreError>;
pub type Keeping<'a> = BoxFuture<'a, Written>;

/// The store that calls these hooks. It dereferences to them, so that a test can reach their fields.
///
/// Put an `EncryptedStore` around it and not inside it, because it does not forward the fingerprint keys.
#[derive(Debug, Default)]
pub struct Hooked<H>(pub H);

/// The calls of `Store` and `Inspect`. Each goes to [`inner`](Self::inner) unless you override it.
#[async_trait]
pub trait Hooks: Debug + Send + Sync + 'static {
    fn inner(&self) -> &dyn Store;

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.inner().claim(id, claim).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.inner().renew(id, token, lease, steps).await
    }

    async fn complete(&self, id: &RecordId, token: Token, response: &StoredResponse, retention: Duration) -> Written {
        self.inner().complete(id, token, response, retention).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Written {
        self.inner().release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.inner().lookup(id).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.inner().purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.inner().keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        self.inner().receipt_statement(id, token, name_hash, receipt)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Receipts {
        self.inner().receipts(id, token).await
    }

    async fn find_receipt(&self, id: &RecordId, token: Token, name_hash: &str) -> Receipts {
        self.inner().find_receipt(id, token, name_hash).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Written {
        self.inner().replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Written {
        self.inner().erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Written {
        self.inner().forget(id, token).await
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.inner().as_inspect().expect("the inner store can list").list(filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        self.inner().as_inspect()?.keep_abandoned(id, token, unsettled)
    }
}

#[async_trait]
impl<H: Hooks> Store for Hooked<H> {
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

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.0.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        self.0.receipt_statement(id, token, name_hash, receipt)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Receipts {
        self.0.receipts(id, token).await
    }

    async fn find_receipt(&self, id: &RecordId, token: Token, name_hash: &str) -> Receipts {
        self.0.find_receipt(id, token, name_hash).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Written {
        self.0.replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Written {
        self.0.erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Written {
        self.0.forget(id, token).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Written {
        self.0.inner().amend(id, token, new_token, response, retention).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        self.0.inner().as_inspect().and(Some(self))
    }
}

#[async_trait]
impl<H: Hooks> Inspect for Hooked<H> {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.0.list(filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        self.0.keep_abandoned(id, token, unsettled)
    }
}

impl<H> Deref for Hooked<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.0
    }
}

impl<H> DerefMut for Hooked<H> {
    fn deref_mut(&mut self) -> &mut H {
        &mut self.0
    }
}
