//! Ends the transaction of `Attempt::commit` by inserting its [receipt](../../../../ARCHITECTURE.md#glossary).
//!
//! Each round trip holds one of the application's connections, so the cheapest possible form is used:
//!
//! 1. One message calls a [server-side function](super::super::function) and commits.
//! 2. Without that function, the message has the plain insert, which the server has to plan each time.
//! 3. If the receipt is too long or must not be sent as text, it is bound as a parameter, which takes three messages.
//!
//! The closure may switch roles. The session's *first* user and role are those before the closure runs, and its *last*
//! ones are those afterwards. The receipt is inserted under the first role if possible, and the commit runs under the
//! last one.

use std::sync::atomic::Ordering::Relaxed;

use sqlx::{AssertSqlSafe, Error, PgConnection, query, raw_sql};

use super::{
    CommitTransaction,
    guards::{ALLOW_COMMIT, RESTORE_SPARE, fail_if_ended},
};
use crate::store::{
    ReceiptStatement,
    postgres::{
        function::{Function, is_unusable},
        statements::{join, quoted, receipts_of},
    },
    sql::logging::muted,
};

/// The length of the placeholder in a receipt's statement.
const PLACEHOLDER_LEN: usize = "$1".len();

/// Sets a savepoint that preserves the closure's writes if the receipt function cannot be called, so that the plain
/// receipt statement can be sent instead.
///
/// A check before the transaction would leave a gap in which the function could be dropped or its privilege revoked.
const BEFORE_CALL: &str = "savepoint tower_idempotency_receipt";

/// Returns to the savepoint of [`BEFORE_CALL`] after the call has failed.
const UNDO_CALL: &str = "rollback to savepoint tower_idempotency_receipt";

/// The SQL around the insert of a receipt, in the order in which it is sent.
struct Surroundings {
    /// Fails unless the original transaction is still open, and then allows its commit.
    lift_guard: String,
    /// Switches to the role for the receipt, if the sessions can switch roles.
    to_first_role: Option<String>,
    /// Switches back to the closure's role, if the sessions can switch roles.
    to_last_role: Option<String>,
    /// Restores the session and commits. An empty transaction stays open, and the driver ends it.
    commit: String,
}

impl Surroundings {
    /// Puts a statement between the two switches of the role.
    fn with_role_switches(&self, insert: &str) -> String {
        join(&[self.to_first_role.as_deref(), Some(insert), self.to_last_role.as_deref()])
    }
}

impl CommitTransaction {
    /// Inserts the receipt and commits. After an error, the caller has to roll back.
    pub(super) async fn insert_receipt_and_commit(
        &self,
        connection: &mut PgConnection,
        receipt: &ReceiptStatement,
    ) -> Result<(), Error> {
        self.pool_state.remember_table_of(receipt);
        let around = self.surroundings(receipt);

        let Some((start, rest)) = receipt.around_parameter(PLACEHOLDER_LEN) else {
            return send_with_bound_parameter(connection, receipt, &around).await;
        };
        let plain_insert = || around.with_role_switches(&format!("{start}'{}'{rest}", receipt.parameter));

        let Some(call) = self.function_call(receipt, &around) else {
            let message = format!("{}; {}; {}", around.lift_guard, plain_insert(), around.commit);
            return send_muted(connection, message).await;
        };

        let message = format!("{}; {BEFORE_CALL}; {call}; {}", around.lift_guard, around.commit);
        let error = match send_muted(connection, message).await {
            Err(error) if is_unusable(&error) => error,
            result => return result,
        };

        // If the error came from the commit instead of the call, the savepoint is gone, so this rollback fails.
        // Otherwise the rollback also restores the closure's role.
        if send_muted(connection, UNDO_CALL.to_owned()).await.is_err() {
            return Err(error);
        }
        self.pool_state.lacks_receipt_function.store(true, Relaxed);
        send_muted(connection, format!("{}; {}", plain_insert(), around.commit)).await
    }

    fn surroundings(&self, receipt: &ReceiptStatement) -> Surroundings {
        let begun_at = self.begun_at.get().copied();
        let check_open = begun_at.map(fail_if_ended);
        let close_cursor = self.has_cursor.load(Relaxed).then_some(ALLOW_COMMIT);
        let lift_guard = join(&[check_open.as_deref(), close_cursor]);

        let mut to_first_role = None;
        let mut to_last_role = None;
        if self.pool_state.can_switch_roles.load(Relaxed)
            && let Some(table) = &receipt.table
        {
            to_first_role = Some(switch_to_first_role(&receipts_of(table)));
            to_last_role = Some(switch_to_last_role());
        }

        let restore_and_commit = format!("{} COMMIT and chain", self.pool_state.kind().restore_writes());
        let is_in_spare_level = begun_at.is_some();
        let commit = join(&[Some(&restore_and_commit), is_in_spare_level.then_some(RESTORE_SPARE)]);

        Surroundings { lift_guard, to_first_role, to_last_role, commit }
    }

    /// Returns the SQL that inserts the receipt through a server-side function, including any switches of the role.
    /// Returns `None` if no function can be used.
    fn function_call(&self, receipt: &ReceiptStatement, around: &Surroundings) -> Option<String> {
        if self.pool_state.lacks_receipt_function.load(Relaxed) {
            return None;
        }

        // The server logs a failed message with its values. So the function that switches roles itself is called only
        // if this transaction's `begin` has checked that every role may call it.
        let is_table_checked = self.role_table.get().is_some_and(|table| receipt.table.as_ref() == Some(table));
        if receipt.has_role_functions && is_table_checked {
            return receipt.as_call(Function::ReceiptWithRole);
        }

        let call = receipt.as_call(Function::Receipt)?;
        Some(around.with_role_switches(&call))
    }
}

/// Inserts the receipt with a prepared statement, and commits.
async fn send_with_bound_parameter(
    connection: &mut PgConnection,
    receipt: &ReceiptStatement,
    around: &Surroundings,
) -> Result<(), Error> {
    let before = join(&[Some(&around.lift_guard), around.to_first_role.as_deref()]);
    raw_sql(AssertSqlSafe(before)).execute(&mut *connection).await?;

    let insert = query(AssertSqlSafe(receipt.sql.clone())).persistent(!receipt.is_unnamed());
    insert.bind(&receipt.parameter).execute(&mut *connection).await?;

    let after = join(&[around.to_last_role.as_deref(), Some(&around.commit)]);
    raw_sql(AssertSqlSafe(after)).execute(connection).await?;
    Ok(())
}

/// Sends a message, and keeps it out of sqlx's log, because it may contain the key and the closure's result.
async fn send_muted(connection: &mut PgConnection, message: String) -> Result<(), Error> {
    muted(raw_sql(AssertSqlSafe(message)).execute(connection)).await?;
    Ok(())
}

/// Saves the session's user and role before the closure runs. The saved values survive a `commit and chain`.
pub(super) const SAVE_FIRST_ROLE: &str = "select set_config('tower_idempotency.first_user', session_user, false), \
    set_config('tower_idempotency.first_role', current_setting('role'), false)";

/// Two expressions that save the user and the role that the closure has left the session with.
const SAVE_LAST_ROLE: &str = "set_config('tower_idempotency.last_user', session_user, true), \
    set_config('tower_idempotency.last_role', current_setting('role'), true)";

/// Returns the statement that precedes a receipt.
///
/// It switches back to the session's original role, because a role for row-level security may not have access to the
/// store's tables. If the original role may not insert into the receipts table, the closure's role is kept.
fn switch_to_first_role(receipts_table: &str) -> String {
    let receipts = quoted(receipts_table);
    let to_first = switch_to_saved("first");
    let to_last = switch_to_saved("last");

    // Without the `usage` privilege on the schema, checking the table's privilege would raise an error.
    let may_insert = format!(
        "case when has_schema_privilege((parse_ident({receipts}))[1], 'usage') \
         then has_any_column_privilege({receipts}, 'insert') else false end"
    );
    format!("select {SAVE_LAST_ROLE}, {to_first}, case when not {may_insert} then concat({to_last}) end")
}

/// Returns the statement that follows a receipt. The commit runs deferred triggers, which need the closure's role.
fn switch_to_last_role() -> String {
    format!("select {}", switch_to_saved("last"))
}

/// Returns two expressions that switch to the user and the role that were saved as `first` or as `last`.
fn switch_to_saved(prefix: &str) -> String {
    // The user comes first, because changing the user resets the role.
    let user = restore_setting("session_authorization", prefix, "user");
    let role = restore_setting("role", prefix, "role");
    format!("{user}, {role}")
}

/// Returns an expression that gives a setting the value of `tower_idempotency.{prefix}_{name}` until the transaction
/// ends. After `reset all`, the saved value is gone, and nothing changes.
fn restore_setting(setting: &str, prefix: &str, name: &str) -> String {
    let saved = format!("current_setting('tower_idempotency.{prefix}_{name}', true)");
    format!(
        "case when {saved} not in ('', current_setting('{setting}')) then set_config('{setting}', {saved}, true) end"
    )
}
