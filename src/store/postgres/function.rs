//! Server-side functions that send a completion or a receipt in one message with its commit.
//!
//! Saving a round trip matters, because each round trip holds one of the application's connections.
//!
//! A function that writes raises an error unless it has written its row, so the server skips the `commit` that follows
//! it. The functions hold no data, and run with their caller's privileges. A store that does not find them sends plain
//! statements instead.
//!
//! The alternatives are worse. The same statement as text would be planned each time. `prepare` needs session state,
//! which poolers do not keep. With a procedure, `pg_stat_statements` would keep an entry for each `call`, including its
//! values.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};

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
    /// Does what `KEEP_FIRST_ROLE` does. It fails unless every role may call `ReceiptWithRole`.
    KeepRole,
    /// Calls `Receipt` with the same arguments, and does what `take_first_role` and `take_last_role` do around that
    /// call. It is called under whichever role the closure has left the session with.
    ReceiptWithRole,
}

/// Which of a table's functions a session can use.
pub(super) struct Usable {
    pub(super) complete: bool,
    pub(super) receipt: bool,
    /// Whether [`Function::KeepRole`] and [`Function::ReceiptWithRole`] are both usable.
    pub(super) roles: bool,
}

impl Usable {
    pub(super) async fn find(connection: &mut PgConnection, table: &str) -> Result<Self, Error> {
        let functions = [Function::Complete, Function::Receipt, Function::KeepRole, Function::ReceiptWithRole];
        let sources = functions.map(|function| function.callable_source(table)).join(", ");
        let oid = format!("to_regprocedure({})", quoted(&Function::ReceiptWithRole.signature(table)));
        let find = format!("{TAG} select {sources}, {}", is_public(table, &oid));
        let row = sqlx::raw_sql(AssertSqlSafe(find)).fetch_one(connection).await?;
        let complete = Function::Complete.has_source(table, row.try_get(0)?);
        let receipt = Function::Receipt.has_source(table, row.try_get(1)?);
        let keep_role = Function::KeepRole.has_source(table, row.try_get(2)?);
        let with_role = Function::ReceiptWithRole.has_source(table, row.try_get(3)?);
        let is_public: bool = row.try_get(4)?;
        Ok(Self { complete, receipt, roles: keep_role && with_role && is_public })
    }
}

impl Function {
    /// Returns the statement that calls the function with these literals.
    pub(super) fn call(self, table: &str, literals: impl Iterator<Item = String>) -> String {
        // With exact types, no other function of this name can be chosen.
        let typed = literals.zip(self.parameters().split(", ")).map(|(literal, kind)| format!("{literal}::{kind}"));
        format!("{TAG} select {}({})", self.name(table), Vec::from_iter(typed).join(", "))
    }

    /// Returns a subquery for the function's source. It is null if the session may not call the function, or if the
    /// function's owner differs from the table's owner.
    fn callable_source(self, table: &str) -> String {
        format!(
            "(select p.prosrc from pg_proc p join pg_class c on c.relowner = p.proowner \
             where c.oid = to_regclass({}) and p.oid = to_regprocedure({}) \
             and has_function_privilege(p.oid, 'execute'))",
            quoted(table),
            quoted(&self.signature(table)),
        )
    }

    /// Returns whether the server's source is this function's body. It differs after a schema was renamed.
    fn has_source(self, table: &str, source: Option<&str>) -> bool {
        source.is_some_and(|source| source == self.body(table))
    }

    /// Creates the function if the session owns the table and the server allows it, or gives an existing one the
    /// current settings.
    pub(super) async fn create(self, connection: &mut PgConnection, table: &str) -> Result<(), Error> {
        let signature = self.signature(table);
        let describe = format!(
            "{TAG} select {}, \
             exists (select from pg_proc where oid = to_regprocedure({}) and 'enable_seqscan=off' = any(proconfig)), \
             exists (select from pg_class where oid = to_regclass({}) and pg_get_userbyid(relowner) = current_user)",
            self.callable_source(table),
            quoted(&signature),
            quoted(table),
        );
        let row = sqlx::raw_sql(AssertSqlSafe(describe)).fetch_one(&mut *connection).await?;
        let is_found = self.has_source(table, row.try_get(0)?);
        let avoids_scans: bool = row.try_get(1)?;
        let is_owner: bool = row.try_get(2)?;
        let settings = self.settings();
        let is_current = is_found && (avoids_scans || settings.is_empty());
        if is_current || !is_owner {
            return Ok(());
        }
        let create = if is_found {
            // Replacing it would drop an administrator's settings.
            format!("alter function {signature} {NO_SCANS}")
        } else {
            let body = quoted(&self.body(table));
            format!("create or replace function {signature} returns void language plpgsql {settings} as {body}")
        };
        let mut savepoint = connection.begin().await?;
        match sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut *savepoint).await {
            Ok(_) => savepoint.commit().await,
            Err(_) => savepoint.rollback().await,
        }
    }

    /// A function's settings end with the call, so the commit checks deferred constraints under the handler's.
    fn settings(self) -> String {
        match self {
            Self::Complete => format!("{NO_SCANS} set lock_timeout = '2s'"),
            Self::Receipt => NO_SCANS.to_owned(),
            // These read no table themselves.
            Self::KeepRole | Self::ReceiptWithRole => String::new(),
        }
    }

    /// A changed body needs a new number, because instances of two versions may share the database.
    fn name(self, table: &str) -> String {
        let own = match self {
            Self::Complete => "complete_1",
            Self::Receipt => "receipt_1",
            Self::KeepRole => "keep_role_1",
            Self::ReceiptWithRole => "receipt_role_1",
        };
        format!("{}_{own}\"", table.trim_end_matches('"'))
    }

    fn signature(self, table: &str) -> String {
        format!("{}({})", self.name(table), self.parameters())
    }

    fn parameters(self) -> &'static str {
        match self {
            Self::Complete => "text, text, uuid, bytea, int8, int8, text",
            Self::Receipt | Self::ReceiptWithRole => "bytea, bytea, uuid, bytea, bytea",
            Self::KeepRole => "",
        }
    }

    fn body(self, table: &str) -> String {
        match self {
            Self::Complete => complete(table),
            Self::Receipt => add_receipt(table),
            Self::KeepRole => keep_role(table),
            Self::ReceiptWithRole => add_receipt_with_role(table),
        }
    }
}

/// Returns a condition that is true if every role may call the table's function that has this OID.
fn is_public(table: &str, oid: &str) -> String {
    let schema = format!("(parse_ident({}))[1]", quoted(table));
    format!(
        "(has_schema_privilege('public', {schema}, 'usage') and has_function_privilege('public', {oid}, 'execute')) \
         is true"
    )
}

/// Returns whether a call may have failed because its function or schema is gone, or because the role may not call it.
pub(super) fn is_unusable(error: &Error) -> bool {
    is_forbidden(error) || code(error).is_some_and(|code| code == "42883" || code == "3F000")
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

/// The server logs a message that fails, and the message with the receipt contains the key and the result. So the
/// privileges for that message are checked here, in a message that has no values.
fn keep_role(table: &str) -> String {
    let oid = format!("{}::regprocedure", quoted(&Function::ReceiptWithRole.signature(table)));
    let is_public = is_public(table, &oid);
    format!(
        "
declare
    ignored text := set_config('tower_idempotency.first_user', session_user, false)
        || set_config('tower_idempotency.first_role', current_setting('role'), false);
begin
    if not ({is_public}) then
        raise insufficient_privilege using message = 'tower-idempotency: a privilege was revoked, so this begins again';
    end if;
end"
    )
}

/// Most closures switch no role, and skip all expressions but the first. The others are assignments, which cost less
/// than `perform`.
fn add_receipt_with_role(table: &str) -> String {
    let add_receipt = format!("perform {}($1, $2, $3, $4, $5)", Function::Receipt.name(table));
    let receipts = quoted(&receipts_of(table));
    let first_user = "current_setting('tower_idempotency.first_user', true)";
    let first_role = "current_setting('tower_idempotency.first_role', true)";
    let take_first = switch_to(first_user, first_role);
    let take_last = switch_to("last_user", "last_role");
    format!(
        "
declare
    last_user text;
    last_role text;
    ignored text;
begin
    if session_user = {first_user} and current_setting('role') = {first_role} then
        {add_receipt};
        return;
    end if;
    last_user := session_user;
    last_role := current_setting('role');
    {take_first}
    if not has_any_column_privilege({receipts}, 'insert') then
        {take_last}
    end if;
    {add_receipt};
    {take_last}
end"
    )
}

/// Returns the statements that switch to a user and a role until the transaction ends. The user comes first, because
/// changing the user resets the role. After `reset all`, the saved values are empty, and nothing changes.
fn switch_to(user: &str, role: &str) -> String {
    format!(
        "if {user} not in ('', session_user) then ignored := set_config('session_authorization', {user}, true); end if;
    if {role} not in ('', current_setting('role')) then ignored := set_config('role', {role}, true); end if;"
    )
}
