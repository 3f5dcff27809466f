//! Writes and reads receipts in PostgreSQL.
//!
//! A foreign key that includes the fencing token rejects the receipts of a superseded run. Its check locks the record
//! `for key share` until the commit. A takeover changes the referenced key, so it waits for that lock, and a
//! transaction whose snapshot still shows the old token fails. A renewal changes no key, so it neither waits for nor
//! conflicts with a transaction at any isolation level.

use std::sync::{Arc, atomic::Ordering};

use serde_json::json;
use sqlx::postgres::PgRow;

use super::{
    function::Function,
    protocol::{Protocol, Value},
    records::{batch_settings, identities},
    session::Table,
    statements::{BY_INDEX, DURABLE, IS_REPLICA, NO_FOREIGN_KEYS, NOT_OWNER, TAG, receipts_of},
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        ReceiptStatement, RecordId, StoreError, Token, diagnosed,
        sql::{
            connections::Purpose,
            receipts::{ReceiptTable, Wanted, unreadable},
            rows::{Columns, identity},
        },
    },
};

/// Marks a receipt's statement that must not be prepared under a name, because a pooler would lose it. The mark is in
/// the text, so that it survives a wrapper of the store that builds a new statement from that text.
const UNNAMED: &str = " /* unnamed */";

const FIND_CITUS: &str = "select extname::text from pg_extension where extname = 'citus'";

/// If a transaction has written to only one worker, Citus commits on that worker first, and then on the coordinator.
/// The second commit contains the receipt, and can fail.
const CITUS: &str = "the database uses Citus, which is not supported for commits and transactional mode. It can commit \
    your writes on a worker and then fail to commit their receipt or response, so a retry may repeat them";

impl Table {
    /// Returns the statement that inserts a receipt. If the run does not own the record, the cast fails, which is how
    /// plain SQL raises an error. The expiry is compared with the start of the transaction, because the transaction's
    /// snapshot may not show later renewals. If the commit never arrives, the server ends the session, so that a
    /// takeover can proceed.
    ///
    /// A session that acts as a replica checks no foreign keys, so it is rejected. The parameter is ASCII, so the
    /// client's encoding does not matter. `now` is schema-qualified, because application tests often put their own
    /// `now` on the search path.
    pub(super) fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> ReceiptStatement {
        let records = self.name();
        let receipts = self.receipts_name();
        let (scope, key) = identity(id);
        let unnamed = if self.dialect.protocol == Protocol::Prepared { "" } else { UNNAMED };
        let start = format!(
            "{TAG}{unnamed} with added as (
    insert into {receipts} (scope, idempotency_key, created_at, token, name_hash, receipt)
    select t.scope, t.idempotency_key, t.created_at, t.token, decode(m.p ->> 3, 'hex'), decode(m.p ->> 4, 'hex')
    from (select "
        );
        let rest = format!(
            "$1::text::jsonb as p, {DURABLE},
        set_config('idle_in_transaction_session_timeout', '10s', true) offset 0) m
    join {records} t on t.scope = convert_from(decode(m.p ->> 0, 'hex'), 'UTF8')
        and t.idempotency_key = convert_from(decode(m.p ->> 1, 'hex'), 'UTF8') and t.token = (m.p ->> 2)::uuid
    where t.status = 'STARTED' and t.expires_at > pg_catalog.now() and not {IS_REPLICA} and {BY_INDEX}
    returning 1
)
select (case when count(*) = 1 then '1' when {IS_REPLICA} then 'tower-idempotency: {NO_FOREIGN_KEYS}'
    else 'tower-idempotency: {NOT_OWNER}' end)::int4 from added"
        );
        let [scope, key] = [&*scope, key].map(|text| hex(text.as_bytes()));
        let parameter = json!([scope, key, token.as_uuid().to_string(), name_hash, hex(receipt.as_encoded())]);
        let statement = self.statement(&start, &rest, parameter.to_string());
        let Some(resolved) = self.dialect.resolved.get() else { return statement };
        let has_function = resolved.has_receipt_function.load(Ordering::Relaxed);
        ReceiptStatement {
            table: Some(records),
            replaceable: has_function.then(|| statement.sql.clone()),
            has_role_functions: resolved.has_role_functions.load(Ordering::Relaxed),
            ..statement
        }
    }

    pub(super) fn receipts_name(&self) -> String {
        receipts_of(&self.name())
    }

    pub(super) fn receipts_ddl(&self) -> String {
        let records = self.name();
        let table = &self.table;
        let create = self.create_receipts();
        format!(
            "create unique index if not exists \"{table}_token\" on {records} (scope, idempotency_key, token);\n{create}"
        )
    }

    pub(super) fn create_receipts(&self) -> String {
        let records = self.name();
        let receipts = self.receipts_name();
        format!(
            r#"create table if not exists {receipts} (
    scope text collate "C" not null,
    idempotency_key text collate "C" not null,
    created_at timestamptz not null,
    token uuid not null,
    name_hash bytea not null,
    receipt bytea not null,
    primary key (scope, idempotency_key, created_at, name_hash),
    foreign key (scope, idempotency_key, token) references {records} (scope, idempotency_key, token)
        on update cascade on delete cascade
);
"#
        )
    }

    /// Fails if the receipts table exists, but the store's sessions would not delete receipts together with their
    /// record.
    pub(super) async fn check_foreign_keys(&self) -> Result<(), StoreError> {
        match self.describe_receipts().await? {
            Some(row) if row.number(2)? == Some(1) => Err(StoreError::unavailable(diagnosed(NO_FOREIGN_KEYS))),
            _ => Ok(()),
        }
    }

    pub(super) async fn warn_of_citus(&self) -> Result<(), StoreError> {
        if self.ask(FIND_CITUS).await?.is_some() {
            self.connections.warn_once(CITUS);
        }
        Ok(())
    }

    async fn describe_receipts(&self) -> Result<Option<PgRow>, StoreError> {
        let mut session = self.acquire().await?;
        let names = [self.receipts_name(), self.name()].map(|name| Value::Texts(vec![name.into()]));
        // Sent as text, so that a migration works behind any pooler, and `check` can say how to configure the pooler.
        let mut table = self.clone();
        table.dialect.protocol = Protocol::Text;
        Ok(table.fetch(&mut session, &self.statements().find_receipts, &names).await?.pop())
    }
}

impl ReceiptStatement {
    pub(super) fn is_unnamed(&self) -> bool {
        self.sql.contains(UNNAMED)
    }

    /// Returns an equivalent call of a function that adds a receipt, if the table has such functions. The parameter
    /// must be safe to inline.
    pub(super) fn as_call(&self, function: Function) -> Option<String> {
        // A wrapper of the store may have changed the statement.
        let table = self.table.as_deref().filter(|_| self.replaceable.as_ref() == Some(&self.sql))?;
        let [scope, key, token, hash, receipt]: [&str; 5] = serde_json::from_str(&self.parameter).ok()?;
        let bytes = |digits| format!(r"E'\\x{digits}'");
        let literals = [bytes(scope), bytes(key), format!("'{token}'"), bytes(hash), bytes(receipt)];
        Some(function.call(table, literals.into_iter()))
    }
}

impl ReceiptTable for Arc<Table> {
    type Row = PgRow;

    async fn find_receipts(&self) -> Result<bool, StoreError> {
        let Some(row) = self.describe_receipts().await? else { return self.check_untied().await.map(|()| false) };
        if row.number(0)? != Some(1) {
            return Err(unreadable(&self.receipts_name()));
        }
        self.resolve().await?.is_serializable.store(row.number(1)? == Some(1), Ordering::Relaxed);
        Ok(true)
    }

    async fn read_receipts(&self, wanted: &[Wanted]) -> Result<Vec<PgRow>, StoreError> {
        let [scopes, keys] = identities(wanted.iter().map(|wanted| &wanted.id));
        let [first, last] = [0, 1].map(|at| Value::Blobs(wanted.iter().map(|wanted| &wanted.names[at][..]).collect()));
        let values = [scopes, keys, first, last, batch_settings(0)];
        if self.resolve().await?.is_serializable.load(Ordering::Relaxed) {
            // A serializable read would abort slow transactions that add a receipt to the same page of the index.
            let begin = "begin isolation level read committed".to_owned();
            let session = self.acquire().await?;
            let rows =
                self.fetch_in_transaction(session, begin, self.statement_time, |all| &all.receipts, &values).await?;
            return rows.map_err(|error| self.failed(error));
        }
        self.fetch(&mut self.acquire_untested(Purpose::General).await?, &self.statements().receipts, &values).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdempotencyKey, PostgresStore, Scope, Store};

    #[tokio::test]
    async fn a_statement_that_a_wrapper_has_rebuilt_stays_unnamed() {
        let store = PostgresStore::new(sqlx::PgPool::connect_lazy("postgres:").unwrap());
        let id = RecordId::new(Scope::new("tenant"), IdempotencyKey::new("k").unwrap());
        let receipt = StoredResponse::not_replayable(http::StatusCode::OK);
        for (store, is_unnamed) in [(store.clone(), false), (store.without_prepared_statements(), true)] {
            let inner = store.receipt_statement(&id, Token::random(), &"0".repeat(32), &receipt).unwrap();
            let rebuilt = ReceiptStatement::new(format!("/* traced */ {}", inner.sql), inner.parameter);
            assert_eq!(rebuilt.is_unnamed(), is_unnamed);
        }
    }
}
