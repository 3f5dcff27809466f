//! Erases and forgets completed records. These writes are rare, so they are not batched.

use std::iter;

use super::{
    adapter::identities,
    protocol::Value,
    session::{SPLIT_LOCK_TIMEOUT_MS, Table},
};
use crate::{
    response::StoredResponse,
    store::{Fenced, RecordId, StoreError, Token, sql::server::when_unlocked},
};

/// Removes the record and inserts it again, so the foreign key removes its receipts, which the role may not delete. A
/// concurrent claim waits for the commit, and then finds the new row.
pub(super) const ERASE: &str = r"
with removed as (
    delete from {table} t using {settings $4::int8}
    where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
        and t.status = 'COMPLETED' and t.expires_at > clock_timestamp()
    returning t.*
)
insert into {table} (scope, idempotency_key, status, attempt, token, request_hash, response_status, response_body,
    created_at, updated_at, lease_until, expires_at, purge_at)
select scope, idempotency_key, status, attempt, token, request_hash, response_status, $5::bytea,
    created_at, clock_timestamp(), lease_until, expires_at, purge_at
from removed
returning 1::int8";

/// Removes a record that is completed and has this token.
pub(super) const FORGET: &str = r"
delete from {table} t using {settings $4::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'COMPLETED' and t.expires_at > clock_timestamp()
returning 1::int8";

impl Table {
    pub(super) async fn erase(
        &self,
        id: &RecordId,
        token: Token,
        replacement: &StoredResponse,
    ) -> Result<Fenced, StoreError> {
        let erase = || self.clone().change_completed(id.clone(), token, Some(replacement.clone()));
        when_unlocked(&self.connections.home, erase).await
    }

    pub(super) async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        when_unlocked(&self.connections.home, || self.clone().change_completed(id.clone(), token, None)).await
    }

    /// Without a replacement, the record is removed.
    async fn change_completed(
        self,
        id: RecordId,
        token: Token,
        replacement: Option<StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let mut session = self.acquire().await?;
        let mut values = Vec::from(identities(iter::once(&id)));
        values.extend([Value::Uuids(vec![*token.as_uuid()]), Value::Integers(vec![Some(SPLIT_LOCK_TIMEOUT_MS)])]);
        values.extend(replacement.iter().map(|replacement| Value::Blobs(vec![replacement.as_encoded()])));
        let statements = self.statements();
        let statement = if replacement.is_some() { &statements.erase } else { &statements.forget };
        let rows = self.fetch(&mut session, statement, &values).await?;
        Ok(if rows.is_empty() { Fenced::Lost } else { Fenced::Applied })
    }
}
