//! Implements `Store` and `Inspect` for `PostgresStore` and `MySqlStore`, by forwarding to their `ServerStore`.
//!
//! Both public types need the same methods. A blanket impl would show in the public API, and forwarding to an
//! `impl Store for ServerStore` would box each call's future twice. So each store's `adapter` invokes this macro.
//!
//! The methods have no logic of their own, and the two traits document what they do. `inner.batcher` is the queue in
//! which concurrent writes wait to share a statement. Its `send_fenced` sends a write that applies only while the key's
//! row still has the caller's `token`.

/// Implements `Store` and `Inspect` for a store type.
///
/// The type has to provide these things:
///
/// * A field `inner` with its [`ServerStore`](super::ServerStore).
/// * A method `receipt_statement` on the [`Table`](super::Table) of its dialect.
/// * An implementation of [`Listing`](crate::store::sql::listing::Listing).
///
/// The optional `purge_doc` becomes the documentation of the type's `purge` method.
macro_rules! impl_store_traits {
    ($store:ty $(, purge_doc = $purge_doc:literal)?) => {
        // The unnamed constant keeps these imports out of the caller's module.
        const _: () = {
            use std::time::Duration;

            use async_trait::async_trait;
            use $crate::{
                response::StoredResponse,
                store::{
                    Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record,
                    RecordId, Store, StoreError, Token,
                    batch::Write,
                    sql::{listing, server::Change},
                },
            };

            #[async_trait]
            impl Store for $store {
                /// Takes one round trip, or more if the record exists.
                async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
                    self.inner.claim(id, claim).await
                }

                async fn renew(
                    &self,
                    id: &RecordId,
                    token: Token,
                    lease: Lease,
                    steps: Option<&StoredResponse>,
                ) -> Result<Fenced, StoreError> {
                    self.inner.batcher.send_fenced(id, Write::Renew { token, lease, steps: steps.cloned() }).await
                }

                async fn complete(
                    &self,
                    id: &RecordId,
                    token: Token,
                    response: &StoredResponse,
                    retention: Duration,
                ) -> Result<Fenced, StoreError> {
                    self.inner
                        .batcher
                        .send_fenced(id, Write::Complete { token, response: response.clone(), retention })
                        .await
                }

                async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
                    self.inner.release(id, token).await
                }

                async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
                    self.inner.lookup(id).await
                }

                $(#[doc = $purge_doc])?
                async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
                    self.inner.purge(limit).await
                }

                async fn keeps_receipts(&self) -> Result<bool, StoreError> {
                    self.inner.keeps_receipts().await
                }

                fn receipt_statement(
                    &self,
                    id: &RecordId,
                    token: Token,
                    name_hash: &str,
                    receipt: &StoredResponse,
                ) -> Result<ReceiptStatement, StoreError> {
                    Ok(self.inner.table.receipt_statement(id, token, name_hash, receipt))
                }

                async fn receipts(
                    &self,
                    id: &RecordId,
                    token: Token,
                ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
                    self.inner.receipts(id, token, None).await
                }

                async fn find_receipt(
                    &self,
                    id: &RecordId,
                    token: Token,
                    name_hash: &str,
                ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
                    self.inner.receipts(id, token, Some(name_hash)).await
                }

                async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
                    self.inner.replace_token(id, claim).await
                }

                async fn erase(
                    &self,
                    id: &RecordId,
                    token: Token,
                    replacement: &StoredResponse,
                ) -> Result<Fenced, StoreError> {
                    self.inner.change_completed(id, token, Change::Erase(replacement.clone())).await
                }

                async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
                    self.inner.change_completed(id, token, Change::Forget).await
                }

                async fn amend(
                    &self,
                    id: &RecordId,
                    token: Token,
                    new_token: Token,
                    response: &StoredResponse,
                    retention: Duration,
                ) -> Result<Fenced, StoreError> {
                    let change = Change::Amend { token: new_token, response: response.clone(), retention };
                    self.inner.change_completed(id, token, change).await
                }

                fn as_inspect(&self) -> Option<&dyn Inspect> {
                    Some(self)
                }
            }

            #[async_trait]
            impl Inspect for $store {
                async fn list(
                    &self,
                    filter: &Filter,
                    after: Option<&Cursor>,
                    limit: usize,
                ) -> Result<Page, StoreError> {
                    listing::list(self, filter, after, limit).await
                }

                fn keep_abandoned<'a>(
                    &'a self,
                    id: &'a RecordId,
                    token: Token,
                    unsettled: Duration,
                ) -> Option<Keeping<'a>> {
                    Some(Box::pin(self.inner.keep_abandoned(id, token, unsettled)))
                }
            }
        };
    };
}

pub(crate) use impl_store_traits;
