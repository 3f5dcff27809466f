//! Implements the store traits for `MySqlStore`, mostly by delegating to `ServerStore`.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::mysql::MySqlRow;

use super::{MySqlStore, calls::FOREVER, protocol::Value, session::Session, statements as sql};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record, RecordId,
        Store, StoreError, Token,
        batch::Write,
        sql::{
            listing::{self, Listing, Window},
            rows::Position,
            server::Change,
        },
    },
};

#[async_trait]
impl Store for MySqlStore {
    /// Takes one round trip, or more if the record exists.
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.body.claim(id, claim).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.body.writes.fenced(id, Write::Renew(token, lease, steps.cloned())).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.body.writes.fenced(id, Write::Complete(token, response.clone(), retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        if self.body.table.sees_receipts().await? {
            self.body.writes.fenced(id, Write::Release(token)).await
        } else {
            self.body.table.release_unless_receipt(id, token).await
        }
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.body.lookup(id).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.body.purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.body.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        Ok(self.body.table.receipt_statement(id, token, name_hash, receipt))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.body.receipts(id, token, None).await
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.body.receipts(id, token, Some(name_hash)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.body.replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.body.change_completed(id, token, Change::Erase(replacement.clone())).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.body.change_completed(id, token, Change::Forget).await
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
        self.body.change_completed(id, token, change).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for MySqlStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        listing::list(self, filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(self.body.keep(id, token, unsettled)))
    }
}

impl Listing for MySqlStore {
    type Row = MySqlRow;

    async fn by_key(&self, filter: &Filter, place: Position, limit: i64) -> Result<Vec<MySqlRow>, StoreError> {
        let session = self.body.table.acquire_for_listing(filter).await?;
        let scope = Value::Bytes(place.scope.as_bytes());
        let key = Value::Bytes(place.key.as_bytes());
        if place.scope == place.last {
            self.fetch_list(session, sql::LIST_IN_SCOPE, &[scope, key, Value::Number(limit)]).await
        } else {
            self.fetch_list(session, sql::LIST, &[scope, key, scope, Value::Number(limit)]).await
        }
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<MySqlRow>, StoreError> {
        let values = [window.start, window.end.unwrap_or(FOREVER), window.reached, limit];
        let session = self.body.table.acquire().await?;
        self.fetch_list(session, sql::LIST_BY_PURGE_AT, &values.map(Value::Number)).await
    }
}

impl MySqlStore {
    async fn fetch_list(
        &self,
        mut session: Session,
        template: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<MySqlRow>, StoreError> {
        let table = &self.body.table;
        let message = table.message(&session).then(template, values.iter().copied());
        let replies = table.transact(&mut session, message).await?;
        Ok(replies.into_iter().next().map(|reply| reply.rows).unwrap_or_default())
    }
}
