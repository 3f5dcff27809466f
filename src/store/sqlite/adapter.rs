//! Implements [`Store`] and [`Inspect`] for [`SqliteStore`], by passing each call to the module that has its SQL.
//!
//! The traits document each method. In short, a *record* is the row for one idempotency key, and a *token* identifies
//! the request that owns it. A write that takes a token reports `Fenced::Lost` if the record has another one by now.
//!
//! | methods | purpose | module |
//! | --- | --- | --- |
//! | `claim`, `renew` | lock a key for a request, and extend that lock | `batch` |
//! | `complete`, `release` | end the request by storing its response, or by deleting its record | `batch` |
//! | `lookup`, `list` | read records | `reads` |
//! | `purge` | delete expired records | `purge` |
//! | those with `receipt` in their name | prove which of a handler's transactions have committed | `receipts` |
//! | `erase`, `amend`, `forget` | blank, replace or delete a stored response | `unbatched` |
//! | `replace_token`, `keep_abandoned` | change an unfinished record's token, or its expiry | `unbatched` |
//!
//! The writes in the first two rows are frequent, so they go through the batcher, which lets concurrent ones share a
//! commit.

use std::time::Duration;

use async_trait::async_trait;

use super::{SqliteStore, errors::is_about_values};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record, RecordId,
        Store, StoreError, Token,
        batch::Write,
        sql::{failed_claim, listing},
    },
};

#[async_trait]
impl Store for SqliteStore {
    /// Takes one commit, which is shared by all writes that arrive together.
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        // Only an error about the request's own values, such as a key that is too long, tells the client not to retry.
        self.batcher.claim(id, claim).await.map_err(|error| failed_claim(error, is_about_values))
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.batcher.send_fenced(id, Write::Renew { token, lease, steps: steps.cloned() }).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.batcher.send_fenced(id, Write::Complete { token, response: response.clone(), retention }).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.batcher.send_fenced(id, Write::Release(token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.table.lookup(id).await
    }

    /// Deletes in short transactions, so that other writes can run between them. Then returns free pages to the file
    /// system.
    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.table.purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.table.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        Ok(self.table.receipt_statement(id, token, name_hash, receipt))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.table.receipts(id, token, None).await
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.table.receipts(id, token, Some(name_hash)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.table.replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.table.erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.table.forget(id, token).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.table.amend(id, token, new_token, response, retention).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for SqliteStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        listing::list(&self.table, filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, keep_for: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(self.table.keep_abandoned(id, token, keep_for)))
    }
}
