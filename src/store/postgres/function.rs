//! Creates, finds and calls the store's optional PL/pgSQL functions.
//!
//! At the end of an application's transaction, the store adds one write that tells a retry that the work is done. It
//! either stores the response in the key's row (it *completes* the *record*), or inserts a *receipt*, a row with the
//! result of an `Attempt::commit` closure. The commit must not happen unless that write has succeeded.
//!
//! Waiting for the write's result would hold the application's connection for one more round trip. A function that
//! makes the write raises an error unless it has written its row, so the store can send both at once, and the server
//! skips the commit after an error:
//!
//! ```text
//! select "idempotency_keys_complete_1"(...); COMMIT and chain
//! ```
//!
//! The functions hold no data, and run with their caller's privileges. Without them, the store sends plain statements.
//! It uses an installed function only if its source equals the body in this crate, so **any edit of a body needs a new
//! number in [`Function::name`]**. That includes the constants that a body inserts.
//!
//! The alternatives are worse. The same statement as text would be planned each time. `prepare` needs session state,
//! which poolers do not keep. With a procedure, `pg_stat_statements` would keep an entry for each `call`, including its
//! values.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};

use super::{
    completion, receipts,
    sqlstate::{INVALID_SCHEMA_NAME, UNDEFINED_FUNCTION, has_code},
    statements::{TAG, quoted},
};
use crate::store::sql::is_forbidden;

mod roles;

use roles::{keep_role_body, receipt_with_role_body};

/// The SQLSTATE that a function raises if the request no longer owns its record, for example because a retry has taken
/// it over.
pub(super) const RUN_LOST: &str = "TI001";

/// The SQLSTATE that a function raises if the handler has ended its transaction.
pub(super) const TRANSACTION_ENDED: &str = "TI002";

/// The SQLSTATE that a function raises if the handler has switched roles, and the store has not switched back.
pub(super) const UNEXPECTED_ROLE: &str = "TI003";

/// The last branch of an `if` in a function. It turns `synchronous_commit` on for this transaction, so that a server
/// crash cannot erase a commit that was already acknowledged.
pub(super) const WAIT_FOR_DISK: &str = "elsif current_setting('synchronous_commit') = 'off' then
        set local synchronous_commit = on;";

/// The settings that make a function use indexes, also when the server checks a receipt's foreign key. On a table that
/// is still small, the planner would choose a sequential scan, and keep that plan while the table grows.
///
/// `enable_seqscan = off` makes any remaining scan, such as one in a trigger, look very expensive. The server would
/// then JIT-compile it for each call, so JIT is off too.
const NO_SCANS: &str = "set enable_seqscan = off set jit = off";

/// A server-side function. Each records table has its own, which are named after the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Function {
    /// Completes a record in its handler's transaction. Its body and its arguments are in [`completion`].
    Complete,
    /// Inserts a receipt. Its body and its arguments are in [`receipts`].
    Receipt,
    /// Saves the session's user and role before the closure of `Attempt::commit` runs, because the closure may switch
    /// to a role that cannot insert receipts. Its body is in [`roles`].
    KeepRole,
    /// Switches to the role that [`KeepRole`](Self::KeepRole) has saved, calls [`Receipt`](Self::Receipt), and switches
    /// back. Its body is in [`roles`].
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

        // The columns are in the order of the arguments of `format!` above.
        let complete = Function::Complete.is_expected_source(table, row.try_get(0)?);
        let receipt = Function::Receipt.is_expected_source(table, row.try_get(1)?);
        let keep_role = Function::KeepRole.is_expected_source(table, row.try_get(2)?);
        let receipt_with_role = Function::ReceiptWithRole.is_expected_source(table, row.try_get(3)?);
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
            exists: self.is_expected_source(table, row.try_get(0)?),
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

    /// Returns whether the source on the server is this function's body. The body names its table, so the two differ
    /// after a schema was renamed, for example.
    fn is_expected_source(self, table: &str, source: Option<&str>) -> bool {
        source.is_some_and(|source| source == self.body(table))
    }

    /// Returns the function's quoted name, given the quoted name of its table. For example, `"shop"."keys"` gives
    /// `"shop"."keys_complete_1"`.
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
