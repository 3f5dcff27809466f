//! Builds the SQL that inserts a [receipt](../../../ARCHITECTURE.md#glossary), and reads receipts.
//!
//! The insert runs in the application's own transaction, so [`commit`](super::commit) or the application sends it.
//!
//! A foreign key that includes the fencing token rejects the receipts of a superseded run. Its check locks the record
//! `for key share` until the commit. A takeover changes the referenced key, so it waits for that lock, and a
//! transaction whose snapshot still shows the old token fails. A renewal changes no key, so it neither waits for nor
//! conflicts with a transaction at any isolation level.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use serde_json::json;
use sqlx::postgres::PgRow;

use super::{
    batches::batch_settings,
    dialect::Table,
    function::{Function, RUN_LOST, WAIT_FOR_DISK},
    literals::bytes_literal,
    protocol::{Protocol, Value, read_flag},
    session::NO_LOCK_TIMEOUT,
    statements::{BY_INDEX, DURABLE, TAG, receipts_of},
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        ReceiptStatement, RecordId, StoreError, Token,
        sql::{
            connections::Purpose,
            receipts::{ReceiptTable, Wanted, unreadable},
            rows::stored_id,
        },
    },
};

/// Marks a receipt's statement that must not be prepared under a name, because a pooler would lose it. The mark is in
/// the text, so that it survives a wrapper of the store that builds a new statement from that text.
const UNNAMED: &str = " /* unnamed */";

/// A condition that is true in a session that acts as a replica, and therefore checks no foreign keys.
const IS_REPLICA: &str = "(current_setting('session_replication_role') = 'replica')";

/// The error for a session in which [`IS_REPLICA`] is true.
pub(super) const NO_FOREIGN_KEYS: &str =
    "receipts need foreign keys, which session_replication_role = replica turns off";

/// The error for a receipt whose record no longer has the run's fencing token.
const NOT_OWNER: &str = "the run has lost its key, or its store is in another database";

impl Table {
    /// Returns the quoted name of the receipts table.
    pub(super) fn receipts_name(&self) -> String {
        receipts_of(&self.name())
    }

    /// Returns the statement that inserts a receipt, and says which server-side functions can replace that statement.
    pub(super) fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> ReceiptStatement {
        let records = self.name();
        let mut statement = self.insert_statement(&records, insert_parameter(id, token, name_hash, receipt));

        if let Some(resolved) = self.dialect.resolved.get() {
            statement.table = Some(records);
            statement.has_role_functions = resolved.has_role_functions.load(Relaxed);
            if resolved.has_receipt_function.load(Relaxed) {
                statement.replaceable = Some(statement.sql.clone());
            }
        }
        statement
    }

    /// Returns the plain statement that inserts a receipt, with this [parameter](insert_parameter).
    ///
    /// * If the run does not own the record, or the session checks no foreign keys, the final cast fails. That is how
    ///   plain SQL raises an error.
    /// * The expiry is compared with the start of the transaction, because its snapshot may not show later renewals.
    ///   `now` is schema-qualified, because application tests often put their own `now` on the search path.
    /// * If the commit never arrives, the idle timeout ends the session, so that a takeover can proceed.
    fn insert_statement(&self, records: &str, parameter: String) -> ReceiptStatement {
        let receipts = self.receipts_name();
        let unnamed = if self.dialect.protocol == Protocol::Prepared { "" } else { UNNAMED };

        // The text is split at `$1`, so that a commit can inline the parameter without searching the text for it.
        let before_parameter = format!(
            "{TAG}{unnamed} with added as (
    insert into {receipts} (scope, idempotency_key, created_at, token, name_hash, receipt)
    select t.scope, t.idempotency_key, t.created_at, t.token, decode(m.p ->> 3, 'hex'), decode(m.p ->> 4, 'hex')
    from (select "
        );
        let from_parameter = format!(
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
        self.new_receipt_statement(&before_parameter, &from_parameter, parameter)
    }
}

/// Returns the only parameter of the statement that inserts a receipt. It is a JSON array in ASCII, so the client's
/// encoding does not matter.
fn insert_parameter(id: &RecordId, token: Token, name_hash: &str, receipt: &StoredResponse) -> String {
    let (scope, key) = stored_id(id);
    let elements = json!([
        hex(scope.as_bytes()),       // m.p ->> 0
        hex(key.as_bytes()),         // m.p ->> 1
        token.as_uuid().to_string(), // m.p ->> 2
        name_hash,                   // m.p ->> 3
        hex(receipt.as_encoded()),   // m.p ->> 4
    ]);
    elements.to_string()
}

/// Returns the body of [`Function::Receipt`], which is the function form of the statement that inserts a receipt.
///
/// The scope and the key are passed as bytes, so that they do not depend on the client's encoding. The function needs
/// no idle timeout, because the commit is in the same message.
pub(super) fn function_body(table: &str) -> String {
    let receipts = receipts_of(table);
    format!(
        "
declare
    own_scope text := convert_from($1, 'UTF8');
    own_key text := convert_from($2, 'UTF8');
begin
    if {IS_REPLICA} then
        raise 'tower-idempotency: {NO_FOREIGN_KEYS}';
    {WAIT_FOR_DISK}
    end if;
    insert into {receipts} (scope, idempotency_key, created_at, token, name_hash, receipt)
    select t.scope, t.idempotency_key, t.created_at, t.token, $4, $5 from {table} t
    where t.scope = own_scope and t.idempotency_key = own_key and t.token = $3
        and t.status = 'STARTED' and t.expires_at > pg_catalog.now();
    if not found then
        raise 'tower-idempotency: {NOT_OWNER}' using errcode = '{RUN_LOST}';
    end if;
end"
    )
}

impl ReceiptStatement {
    /// Returns a call of a receipt function that is equivalent to this statement, or `None` if the table has no such
    /// function. The caller must have checked that the parameter is safe to inline.
    pub(super) fn as_call(&self, function: Function) -> Option<String> {
        // A wrapper of the store may have changed the statement, and the function would ignore that change.
        if self.replaceable.as_ref() != Some(&self.sql) {
            return None;
        }

        let table = self.table.as_deref()?;
        let [scope, key, token, name_hash, receipt]: [&str; 5] = serde_json::from_str(&self.parameter).ok()?;
        let arguments = [
            bytes_literal(scope),     // $1
            bytes_literal(key),       // $2
            format!("'{token}'"),     // $3
            bytes_literal(name_hash), // $4
            bytes_literal(receipt),   // $5
        ];
        Some(function.call(table, arguments.into_iter()))
    }

    /// Returns whether the statement must be prepared without a name.
    pub(super) fn is_unnamed(&self) -> bool {
        self.sql.contains(UNNAMED)
    }
}

impl ReceiptTable for Arc<Table> {
    type Row = PgRow;

    async fn find_receipts(&self) -> Result<bool, StoreError> {
        let Some(access) = self.describe_receipts().await? else {
            self.check_no_unlinked_receipts().await?;
            return Ok(false);
        };
        if !access.is_readable {
            return Err(unreadable(&self.receipts_name()));
        }

        self.resolve().await?.is_serializable.store(access.is_serializable, Relaxed);
        Ok(true)
    }

    async fn read_receipts(&self, wanted: &[Wanted]) -> Result<Vec<PgRow>, StoreError> {
        let values = read_receipts_parameters(wanted);
        let is_serializable = self.resolve().await?.is_serializable.load(Relaxed);
        if !is_serializable {
            let mut session = self.acquire_untested(Purpose::General).await?;
            return self.fetch(&mut session, &self.statements().read_receipts, &values).await;
        }

        // A serializable read would abort slow transactions that add a receipt to the same page of the index.
        let begin = "begin isolation level read committed".to_owned();
        let session = self.acquire().await?;
        let statement = &self.statements().read_receipts;
        let result = self.fetch_in_transaction(session, begin, self.statement_time, statement, &values).await?;
        result.map_err(|error| self.to_store_error(error))
    }
}

/// Reads the receipts of a [batch](super::batches) of records that have no response yet. Its columns are those that
/// [`ReceiptTable::read_receipts`] describes.
pub(super) const READ_RECEIPTS: &str = r"
select m.ord, uuid_send(t.token), r.receipt
from (
    select * from unnest($1::text[], $2::text[], $3::bytea[], $4::bytea[]) with ordinality as m(scope, key, low, high, ord)
    where m.ord + 0 = m.ord
    limit ($5::int8[])[1]
) m
cross join lateral (
    select t.token, t.created_at from {table} t
    where t.scope = m.scope and t.idempotency_key = m.key and t.status = 'STARTED' and t.expires_at > clock_timestamp()
        and {by_index}
    offset 0
) t
left join lateral (
    select r.receipt from {receipts} r
    where r.scope = m.scope and r.idempotency_key = m.key and r.created_at = t.created_at
        and r.name_hash between m.low and m.high
    offset 0
) r on true";

fn read_receipts_parameters(batch: &[Wanted]) -> [Value<'_>; 5] {
    let first_name_hashes = batch.iter().map(|wanted| wanted.name_hashes.first.as_slice()).collect();
    let last_name_hashes = batch.iter().map(|wanted| wanted.name_hashes.last.as_slice()).collect();
    [
        Value::scopes(batch.iter().map(|wanted| &wanted.id)), // $1
        Value::keys(batch.iter().map(|wanted| &wanted.id)),   // $2
        Value::Blobs(first_name_hashes),                      // $3
        Value::Blobs(last_name_hashes),                       // $4
        batch_settings(NO_LOCK_TIMEOUT),                      // $5
    ]
}

/// How the store's sessions can use the receipts table.
pub(super) struct ReceiptsAccess {
    /// Whether the store's role can read the receipts.
    is_readable: bool,
    /// Whether the sessions' transactions are serializable by default.
    is_serializable: bool,
    /// Whether the sessions act as replicas, which check no foreign keys.
    pub(super) is_replica: bool,
}

/// Finds the receipts table by its foreign key, because without that key a superseded run could insert receipts.
///
/// Row-level security without a policy for the role would hide all receipts, so it counts as a missing privilege.
pub(super) const DESCRIBE_RECEIPTS: &str = r"
select (has_table_privilege(conrelid, 'select') and (not row_security_active(conrelid) or exists (
        select from pg_policy, unnest(polroles) as grantee
        where polrelid = conrelid and polpermissive and polcmd in ('r', '*')
            and case when grantee = 0 then true else pg_has_role(grantee, 'usage') end
    )))::int4,
    (current_setting('default_transaction_isolation') = 'serializable')::int4,
    (current_setting('session_replication_role') = 'replica')::int4
from pg_constraint
where conrelid = to_regclass($1::text) and confrelid = to_regclass($2::text) and cardinality(conkey) = 3";

// The columns of `DESCRIBE_RECEIPTS`.
const IS_READABLE_COLUMN: usize = 0;
const IS_SERIALIZABLE_COLUMN: usize = 1;
const IS_REPLICA_COLUMN: usize = 2;

impl Table {
    /// Returns how the receipts table can be used, or `None` if no such table has a foreign key to the records.
    pub(super) async fn describe_receipts(&self) -> Result<Option<ReceiptsAccess>, StoreError> {
        let mut session = self.acquire().await?;
        let values = [
            Value::text(self.receipts_name()), // $1
            Value::text(self.name()),          // $2
        ];

        // The statement is sent as text, so that a migration works behind any pooler, and `check` can say how to
        // configure the pooler.
        let mut text_table = self.clone();
        text_table.dialect.protocol = Protocol::Text;
        let rows = text_table.fetch(&mut session, &self.statements().describe_receipts, &values).await?;

        let Some(row) = rows.last() else { return Ok(None) };
        Ok(Some(ReceiptsAccess {
            is_readable: read_flag(row, IS_READABLE_COLUMN)?,
            is_serializable: read_flag(row, IS_SERIALIZABLE_COLUMN)?,
            is_replica: read_flag(row, IS_REPLICA_COLUMN)?,
        }))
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
