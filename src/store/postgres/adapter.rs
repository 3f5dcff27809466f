//! Implements the store traits for `PostgresStore`, mostly by delegating to `ServerStore`.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::postgres::PgRow;

use super::{
    PostgresStore,
    protocol::Value,
    session::Session,
    statements::{BEGIN_LIST, Statement, Statements},
};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record, RecordId,
        Store, StoreError, Token,
        batch::Write,
        scan::Marks,
        sql::{
            listing::{self, Listing, Window},
            rows::Position,
            server::{Change, MAINTENANCE_TIMEOUT},
        },
    },
};

#[async_trait]
impl Store for PostgresStore {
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
        self.body.writes.fenced(id, Write::Release(token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.body.lookup(id).await
    }

    /// Removes records in batches, none of which takes longer than the purge time.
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
impl Inspect for PostgresStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        listing::list(self, filter, after, limit).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(self.body.keep(id, token, unsettled)))
    }
}

impl Listing for PostgresStore {
    type Row = PgRow;

    const MARKS: Marks = Marks::AtRenewal;

    async fn by_key(&self, filter: &Filter, place: Position, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let is_unbounded = filter.wanted_scope().is_none();
        let values = [
            Value::Texts(vec![place.scope.into()]),
            Value::Texts(vec![place.key.into()]),
            Value::Texts(vec![if is_unbounded { "".into() } else { place.last.into() }]),
            Value::Integers(vec![Some(limit)]),
            Value::Integers(vec![Some(is_unbounded.into())]),
        ];
        let session = self.body.table.acquire_for_listing(filter).await?;
        self.fetch_list(session, |all| &all.list, &values).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let values = [Some(window.start), window.end, Some(window.reached), Some(limit)];
        let session = self.body.table.acquire().await?;
        self.fetch_list(session, |all| &all.list_by_purge_at, &values.map(|value| Value::Integers(vec![value]))).await
    }
}

impl PostgresStore {
    async fn fetch_list(
        &self,
        session: Session,
        statement: fn(&Statements) -> &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<PgRow>, StoreError> {
        let table = &self.body.table;
        let time_limit = table.statement_time.max(MAINTENANCE_TIMEOUT);
        let rows = table.fetch_in_transaction(session, BEGIN_LIST.to_owned(), time_limit, statement, values).await?;
        rows.map_err(|error| table.failed(error))
    }
}
