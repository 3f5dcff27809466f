//! Builds the SQL that inserts a *receipt*, a row that proves that one of the application's transactions has committed.
//!
//! Say a handler inserts an order, and the process dies. The receipt was inserted in the same transaction, so the retry
//! finds it, takes the saved result from it, and does not insert the order again. The SQL exists in two forms that have
//! to stay alike: a plain statement, and the [body](function_body) of a faster server-side function.
//! [`commit`](super::commit) or the application sends it, and [`receipt_reads`](super::receipt_reads) reads the rows.
//!
//! # Only the owner can insert a receipt
//!
//! Each idempotency key has a row, its *record*, with the *token* of the request that owns it. If that request is too
//! slow, a retry *takes over*, and writes its own token. The slow request must not commit after that. So a receipt has
//! a foreign key to the record that includes the token, whose check locks the record `for key share` until the commit:
//!
//! * If the receipt comes first, the takeover waits for that lock, and then finds the receipt.
//! * If the takeover comes first, the insert fails, even if its snapshot still shows the old token.
//! * An owner that only extends its time changes no key column, so that neither waits nor conflicts.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::json;

use super::{
    dialect::Table,
    function::{Function, RUN_LOST, WAIT_FOR_DISK},
    literals::bytes_literal,
    protocol::Protocol,
    statements::{BY_INDEX, DURABLE, TAG, receipts_of},
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{ReceiptStatement, RecordId, Token, sql::rows::stored_id},
};

/// Marks a receipt's statement that must not be prepared under a name, because a pooler would lose it.
///
/// An application may wrap the store in its own `Store`, and build a new statement from this one's text. A flag in a
/// field would then be lost, so the mark is in the text.
const UNNAMED: &str = " /* unnamed */";

/// A condition that is true in a session that acts as a replica, and therefore checks no foreign keys.
const IS_REPLICA: &str = "(current_setting('session_replication_role') = 'replica')";

/// The error for a session in which [`IS_REPLICA`] is true.
pub(super) const NO_FOREIGN_KEYS: &str =
    "receipts need foreign keys, which session_replication_role = replica turns off";

/// The error for a receipt whose record is gone, or no longer has the request's token.
const NOT_OWNER: &str = "the run has lost its key, or its store is in another database";

impl Table {
    /// Returns the quoted name of the receipts table.
    pub(super) fn receipts_name(&self) -> String {
        receipts_of(&self.name())
    }

    /// Returns the statement that inserts a receipt, and says which server-side functions can replace that statement.
    ///
    /// `name_hash` identifies the transaction among those of the request, in hexadecimal. `receipt` is the result to
    /// save.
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
                // `as_call` compares the text with this copy, to see whether anyone has changed it.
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

/// Returns the body of [`Function::Receipt`]. [`ReceiptStatement::as_call`] lists its arguments.
///
/// The scope and the key are passed as bytes, so that they do not depend on the client's encoding. The function needs
/// no idle timeout, because the commit is in the same message.
///
/// The store uses an installed function only if its source equals this text. So any edit, also of the constants that it
/// inserts, needs a new number in the function's name.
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
        // This takes apart the array of `insert_parameter`, so the two have to list the values in the same order.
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
