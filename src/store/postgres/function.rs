//! Server-side functions that send a completion or a receipt in one message with its commit.
//!
//! Saving a round trip matters, because each round trip holds one of the application's connections.
//!
//! Each function raises an error unless it has written its row, so the server skips the `commit` that follows it. The
//! functions hold no data, and run with their caller's privileges. A store that does not find them sends plain
//! statements instead.
//!
//! The alternatives are worse. The same statement as text would be planned each time. `prepare` needs session state,
//! which poolers do not keep. With a procedure, `pg_stat_statements` would keep an entry for each `call`, including its
//! values.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection};

use super::statements::{
    IS_REPLICA, NO_FOREIGN_KEYS, NOT_OWNER, TAG,
    handlers::{HAS_ROLE, OPEN, UNLESS_ABANDONED},
    quoted, receipts_of,
};
use crate::store::sql::{code, is_forbidden};

/// The SQLSTATE if the run has lost its record.
pub(super) const LOST: &str = "TI001";

/// The SQLSTATE if the handler has ended its transaction.
pub(super) const ENDED: &str = "TI002";

/// The SQLSTATE if the handler has switched roles, and the store has not switched back.
pub(super) const UNEXPECTED_ROLE: &str = "TI003";

/// Does what `DURABLE` does.
const WAIT_FOR_DISK: &str = "elsif current_setting('synchronous_commit') = 'off' then
        set local synchronous_commit = on;";

/// Does what [`BY_INDEX`](super::statements::BY_INDEX) does, and also for the check of a receipt's foreign key. A
/// trigger's unavoidable scan then looks so expensive that the server would compile it for each call.
const NO_SCANS: &str = "set enable_seqscan = off set jit = off";

/// A function that belongs to a records table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Function {
    /// Does what `Statements::complete_in_transaction` does. It takes the scope, the key, the token, the response, its
    /// status, the retention, and the handler's role if the store has switched to its own.
    Complete,
    /// Does what the receipt statement does. It takes the scope, the key, the token, the hash of the name, and the
    /// receipt. Texts are passed as bytes, so that they do not depend on the client's encoding.
    Receipt,
}

impl Function {
    /// Returns the statement that calls the function with these literals.
    pub(super) fn call(self, table: &str, literals: impl Iterator<Item = String>) -> String {
        // With exact types, no other function of this name can be chosen.
        let typed = literals.zip(self.parameters().split(", ")).map(|(literal, kind)| format!("{literal}::{kind}"));
        format!("{TAG} select {}({})", self.name(table), Vec::from_iter(typed).join(", "))
    }

    /// Returns whether the session may call the function. A function is ignored if its owner differs from the table's
    /// owner, or if its body differs, as happens after a schema was renamed.
    pub(super) async fn find(self, connection: &mut PgConnection, table: &str) -> Result<bool, Error> {
        let find = format!(
            "{TAG} select 1 from pg_proc p join pg_class c on c.relowner = p.proowner \
             where c.oid = to_regclass({}) and p.oid = to_regprocedure({}) and p.prosrc = {} \
             and has_function_privilege(p.oid, 'execute')",
            quoted(table),
            quoted(&self.signature(table)),
            quoted(&self.body(table)),
        );
        has_row(connection, find).await
    }

    /// Creates the function if the session owns the table and the server allows it, or gives an existing one the
    /// current settings. Returns the result of [`find`](Self::find).
    pub(super) async fn create(self, connection: &mut PgConnection, table: &str) -> Result<bool, Error> {
        let is_owner = format!(
            "{TAG} select 1 from pg_class where oid = to_regclass({}) and pg_get_userbyid(relowner) = current_user",
            quoted(table)
        );
        let is_current = format!(
            "{TAG} select 1 from pg_proc where oid = to_regprocedure({}) and 'enable_seqscan=off' = any(proconfig)",
            quoted(&self.signature(table))
        );
        let is_found = self.find(connection, table).await?;
        if is_found && has_row(connection, is_current).await? || !has_row(connection, is_owner).await? {
            return Ok(is_found);
        }
        // A function's settings end with the call, so the commit checks deferred constraints under the handler's.
        let settings = if self == Self::Complete { "set lock_timeout = '2s'" } else { "" };
        let signature = self.signature(table);
        let create = if is_found {
            // Replacing it would drop an administrator's settings.
            format!("alter function {signature} {NO_SCANS}")
        } else {
            let body = quoted(&self.body(table));
            format!(
                "create or replace function {signature} returns void language plpgsql {NO_SCANS} {settings} as {body}"
            )
        };
        let mut savepoint = connection.begin().await?;
        match sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut *savepoint).await {
            Ok(_) => savepoint.commit().await?,
            Err(_) => savepoint.rollback().await?,
        }
        self.find(connection, table).await
    }

    /// A changed body needs a new number, because instances of two versions may share the database.
    fn name(self, table: &str) -> String {
        let own = match self {
            Self::Complete => "complete_1",
            Self::Receipt => "receipt_1",
        };
        format!("{}_{own}\"", table.trim_end_matches('"'))
    }

    fn signature(self, table: &str) -> String {
        format!("{}({})", self.name(table), self.parameters())
    }

    fn parameters(self) -> &'static str {
        match self {
            Self::Complete => "text, text, uuid, bytea, int8, int8, text",
            Self::Receipt => "bytea, bytea, uuid, bytea, bytea",
        }
    }

    fn body(self, table: &str) -> String {
        match self {
            Self::Complete => complete(table),
            Self::Receipt => add_receipt(table),
        }
    }
}

async fn has_row(connection: &mut PgConnection, query: String) -> Result<bool, Error> {
    Ok(sqlx::raw_sql(AssertSqlSafe(query)).fetch_optional(connection).await?.is_some())
}

/// Returns whether a call may have failed because its function was dropped, or because the role may not call it.
pub(super) fn is_unusable(error: &Error) -> bool {
    is_forbidden(error) || code(error).is_some_and(|code| code == "42883")
}

fn complete(table: &str) -> String {
    format!(
        "
declare
    expires timestamptz := coalesce(clock_timestamp() + $6 * interval '1 microsecond', 'infinity');
begin
    if ({OPEN}) is not true then
        raise 'tower-idempotency: the handler has ended its transaction' using errcode = '{ENDED}';
    elsif $7 = '' and {HAS_ROLE} then
        raise 'tower-idempotency: the handler has taken a new role' using errcode = '{UNEXPECTED_ROLE}';
    {WAIT_FOR_DISK}
    end if;
    update {table} t set
        status = 'COMPLETED', response_status = $5, response_body = $4, expires_at = expires, updated_at = clock_timestamp(),
        purge_at = case when t.purge_at between expires - interval '1 hour' and expires then t.purge_at else expires end
    where t.scope = $1 and t.idempotency_key = $2 and t.token = $3
        and t.status = 'STARTED' and t.expires_at > clock_timestamp() {UNLESS_ABANDONED};
    if not found then
        raise 'tower-idempotency: the run has lost its key' using errcode = '{LOST}';
    elsif $7 <> '' then
        perform set_config('role', $7, true);
    end if;
end"
    )
}

/// Unlike the receipt statement, this function sets no idle timeout, because the commit is in the same message.
fn add_receipt(table: &str) -> String {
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
        raise 'tower-idempotency: {NOT_OWNER}' using errcode = '{LOST}';
    end if;
end"
    )
}
