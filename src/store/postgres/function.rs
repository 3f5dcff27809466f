//! Creates, finds and calls the server-side functions, which let a write share one message with its commit.
//!
//! That saves a round trip, during which the write would hold one of the application's connections. A function that
//! writes raises an error unless it has written its row, so the server then skips the `commit` that follows it. The
//! functions hold no data, run with their caller's privileges, and are optional: without them, the store sends plain
//! statements.
//!
//! The alternatives are worse. The same statement as text would be planned each time. `prepare` needs session state,
//! which poolers do not keep. With a procedure, `pg_stat_statements` would keep an entry for each `call`, including its
//! values.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};

use super::{
    completion, receipts,
    sqlstate::{INVALID_SCHEMA_NAME, UNDEFINED_FUNCTION, has_code},
    statements::{TAG, quoted, receipts_of},
};
use crate::store::sql::is_forbidden;

/// The SQLSTATE that a function raises if the run has lost its record.
pub(super) const RUN_LOST: &str = "TI001";

/// The SQLSTATE that a function raises if the handler has ended its transaction.
pub(super) const TRANSACTION_ENDED: &str = "TI002";

/// The SQLSTATE that a function raises if the handler has switched roles, and the store has not switched back.
pub(super) const UNEXPECTED_ROLE: &str = "TI003";

/// The last branch of an `if` in a function. It makes sure that the commit is on disk before it is acknowledged, as
/// [`DURABLE`](super::statements::DURABLE) does in a statement.
pub(super) const WAIT_FOR_DISK: &str = "elsif current_setting('synchronous_commit') = 'off' then
        set local synchronous_commit = on;";

/// The settings that keep a function from scanning a table, also when the server checks a receipt's foreign key.
/// [`BY_INDEX`](super::statements::BY_INDEX) explains why the planner would choose a scan.
///
/// JIT compilation is off, because a trigger's unavoidable scan now looks so expensive that the server would compile it
/// for each call.
const NO_SCANS: &str = "set enable_seqscan = off set jit = off";

/// A server-side function. Each records table has its own, which are named after the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Function {
    /// Completes a record in its handler's transaction. Its body and its arguments are in [`completion`].
    Complete,
    /// Inserts a receipt. Its body and its arguments are in [`receipts`].
    Receipt,
    /// Saves the session's user and role before the closure of `Attempt::commit` runs, as the plain statement
    /// `SAVE_FIRST_ROLE` does. It fails unless every role may call [`ReceiptWithRole`](Self::ReceiptWithRole).
    KeepRole,
    /// Passes its arguments to [`Receipt`](Self::Receipt) under the role that [`KeepRole`](Self::KeepRole) has saved.
    /// It is called under whichever role the closure has left the session with, and returns to that role. Without
    /// this function, `switch_to_first_role` and `switch_to_last_role` make these switches.
    ReceiptWithRole,
}

/// Which of a table's functions a session can use.
pub(super) struct UsableFunctions {
    pub(super) complete: bool,
    pub(super) receipt: bool,
    /// Whether [`Function::KeepRole`] and [`Function::ReceiptWithRole`] are both usable.
    pub(super) roles: bool,
}

impl UsableFunctions {
    /// Asks the server which functions exist with the expected body, and may be called by this session.
    pub(super) async fn find(connection: &mut PgConnection, table: &str) -> Result<Self, Error> {
        let with_role_oid = format!("to_regprocedure({})", quoted(&Function::ReceiptWithRole.signature(table)));
        let query = format!(
            "{TAG} select {}, {}, {}, {}, {}",
            Function::Complete.source_subquery(table),
            Function::Receipt.source_subquery(table),
            Function::KeepRole.source_subquery(table),
            Function::ReceiptWithRole.source_subquery(table),
            is_public_condition(table, &with_role_oid),
        );
        let row = sqlx::raw_sql(AssertSqlSafe(query)).fetch_one(connection).await?;

        let complete = Function::Complete.is_own_body(table, row.try_get(0)?);
        let receipt = Function::Receipt.is_own_body(table, row.try_get(1)?);
        let keep_role = Function::KeepRole.is_own_body(table, row.try_get(2)?);
        let receipt_with_role = Function::ReceiptWithRole.is_own_body(table, row.try_get(3)?);
        let is_public: bool = row.try_get(4)?;
        Ok(Self { complete, receipt, roles: keep_role && receipt_with_role && is_public })
    }
}

/// What a migration finds before it creates a function.
struct Installation {
    /// Whether the function exists with the expected body, and the session may call it.
    exists: bool,
    /// Whether the function has the settings of [`NO_SCANS`].
    avoids_scans: bool,
    /// Whether the session's role owns the records table.
    owns_table: bool,
}

impl Function {
    /// Returns the statement that calls the function with these SQL literals as its arguments.
    pub(super) fn call(self, table: &str, literals: impl Iterator<Item = String>) -> String {
        // With exact types, no other function of this name can be chosen.
        let types = self.parameter_types().split(", ");
        let arguments: Vec<String> = literals.zip(types).map(|(literal, cast)| format!("{literal}::{cast}")).collect();
        format!("{TAG} select {}({})", self.name(table), arguments.join(", "))
    }

    /// Creates the function, or gives an existing one the current settings. Does nothing unless the session owns the
    /// table and the server allows the change.
    pub(super) async fn create(self, connection: &mut PgConnection, table: &str) -> Result<(), Error> {
        let installation = self.inspect(connection, table).await?;
        let settings = self.settings();
        let has_settings = installation.avoids_scans || settings.is_empty();
        let is_current = installation.exists && has_settings;
        if is_current || !installation.owns_table {
            return Ok(());
        }

        let signature = self.signature(table);
        let statement = if installation.exists {
            // Replacing the function would drop an administrator's settings.
            format!("alter function {signature} {NO_SCANS}")
        } else {
            let body = quoted(&self.body(table));
            format!("create or replace function {signature} returns void language plpgsql {settings} as {body}")
        };

        // The function is optional, so an error must not abort the migration's transaction.
        let mut savepoint = connection.begin().await?;
        match sqlx::raw_sql(AssertSqlSafe(statement)).execute(&mut *savepoint).await {
            Ok(_) => savepoint.commit().await,
            Err(_) => savepoint.rollback().await,
        }
    }

    async fn inspect(self, connection: &mut PgConnection, table: &str) -> Result<Installation, Error> {
        let source = self.source_subquery(table);
        let signature = quoted(&self.signature(table));
        let table_name = quoted(table);
        let query = format!(
            "{TAG} select {source}, \
             exists (select from pg_proc \
                 where oid = to_regprocedure({signature}) and 'enable_seqscan=off' = any(proconfig)), \
             exists (select from pg_class \
                 where oid = to_regclass({table_name}) and pg_get_userbyid(relowner) = current_user)"
        );

        let row = sqlx::raw_sql(AssertSqlSafe(query)).fetch_one(connection).await?;
        Ok(Installation {
            exists: self.is_own_body(table, row.try_get(0)?),
            avoids_scans: row.try_get(1)?,
            owns_table: row.try_get(2)?,
        })
    }

    /// Returns a subquery for the function's source. The source is null if the session may not call the function, or if
    /// the function's owner differs from the table's owner.
    fn source_subquery(self, table: &str) -> String {
        let table_name = quoted(table);
        let signature = quoted(&self.signature(table));
        format!(
            "(select p.prosrc from pg_proc p join pg_class c on c.relowner = p.proowner \
             where c.oid = to_regclass({table_name}) and p.oid = to_regprocedure({signature}) \
             and has_function_privilege(p.oid, 'execute'))"
        )
    }

    /// Returns whether the source on the server is this function's body. It differs after a schema was renamed.
    fn is_own_body(self, table: &str, source: Option<&str>) -> bool {
        source.is_some_and(|source| source == self.body(table))
    }

    /// Returns the function's quoted name, given the quoted name of its table.
    fn name(self, table: &str) -> String {
        // A changed body needs a new number, because instances of two versions may share the database.
        let suffix = match self {
            Self::Complete => "complete_1",
            Self::Receipt => "receipt_1",
            Self::KeepRole => "keep_role_1",
            Self::ReceiptWithRole => "receipt_role_1",
        };
        format!("{}_{suffix}\"", table.trim_end_matches('"'))
    }

    fn signature(self, table: &str) -> String {
        format!("{}({})", self.name(table), self.parameter_types())
    }

    fn parameter_types(self) -> &'static str {
        match self {
            Self::Complete => "text, text, uuid, bytea, int8, int8, text",
            Self::Receipt | Self::ReceiptWithRole => "bytea, bytea, uuid, bytea, bytea",
            Self::KeepRole => "",
        }
    }

    /// Returns the `set` clauses of the function. These settings end with the call, so the commit checks deferred
    /// constraints under the handler's own settings.
    fn settings(self) -> String {
        match self {
            Self::Complete => format!("{NO_SCANS} set lock_timeout = '2s'"),
            Self::Receipt => NO_SCANS.to_owned(),
            // These functions read no table themselves.
            Self::KeepRole | Self::ReceiptWithRole => String::new(),
        }
    }

    fn body(self, table: &str) -> String {
        match self {
            Self::Complete => completion::function_body(table),
            Self::Receipt => receipts::function_body(table),
            Self::KeepRole => keep_role_body(table),
            Self::ReceiptWithRole => receipt_with_role_body(table),
        }
    }
}

/// Returns whether a call may have failed because its function or schema is gone, or because the role may not call it.
pub(super) fn is_unusable(error: &Error) -> bool {
    is_forbidden(error) || has_code(error, UNDEFINED_FUNCTION) || has_code(error, INVALID_SCHEMA_NAME)
}

/// Returns a SQL condition that is true if every role may call a function in the table's schema. `oid` is a SQL
/// expression for that function's OID.
fn is_public_condition(table: &str, oid: &str) -> String {
    let schema = format!("(parse_ident({}))[1]", quoted(table));
    format!(
        "(has_schema_privilege('public', {schema}, 'usage') and has_function_privilege('public', {oid}, 'execute')) \
         is true"
    )
}

/// Returns the body of [`Function::KeepRole`].
///
/// The server logs a message that fails, and the message with the receipt contains the key and the result. So the
/// privileges for that message are checked here, in a message that has no values.
fn keep_role_body(table: &str) -> String {
    let oid = format!("{}::regprocedure", quoted(&Function::ReceiptWithRole.signature(table)));
    let is_public = is_public_condition(table, &oid);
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

/// Returns the body of [`Function::ReceiptWithRole`].
///
/// Most closures switch no role, so the body tests that first, and skips all other expressions. If the saved role may
/// not insert receipts, the closure's role is used after all.
fn receipt_with_role_body(table: &str) -> String {
    let add_receipt = format!("perform {}($1, $2, $3, $4, $5)", Function::Receipt.name(table));
    let receipts = quoted(&receipts_of(table));
    let first_user = "current_setting('tower_idempotency.first_user', true)";
    let first_role = "current_setting('tower_idempotency.first_role', true)";
    let switch_to_first = switch_to(first_user, first_role);
    let switch_to_last = switch_to("last_user", "last_role");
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
    {switch_to_first}
    if not has_any_column_privilege({receipts}, 'insert') then
        {switch_to_last}
    end if;
    {add_receipt};
    {switch_to_last}
end"
    )
}

/// Returns the PL/pgSQL that switches to a user and a role until the transaction ends.
///
/// The user comes first, because changing the user resets the role. After `reset all`, the saved values are empty, and
/// nothing changes. The results are assigned to `ignored`, because an assignment costs less than `perform`.
fn switch_to(user: &str, role: &str) -> String {
    format!(
        "if {user} not in ('', session_user) then ignored := set_config('session_authorization', {user}, true); end if;
    if {role} not in ('', current_setting('role')) then ignored := set_config('role', {role}, true); end if;"
    )
}
