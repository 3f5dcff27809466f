//! Ends the transaction of `Attempt::commit` by inserting its [receipt](../../../../ARCHITECTURE.md#glossary).
//!
//! Each round trip holds one of the application's connections, so the cheapest possible form is used:
//!
//! 1. One message calls a [server-side function](super::super::function) and commits.
//! 2. Without that function, the message has the plain insert, which the server has to plan each time.
//! 3. If the receipt must not be sent as text, it is bound as a parameter, which takes three messages.

use std::sync::atomic::Ordering::Relaxed;

use sqlx::{AssertSqlSafe, Error, PgConnection, query, raw_sql};

use super::CommitTransaction;
use crate::store::{
    ReceiptStatement,
    postgres::{
        function::{Function, is_unusable},
        statements::{
            commits::{
                ALLOW_COMMIT, BEFORE_CALL, RESTORE_SPARE, UNDO_CALL, fail_if_ended, switch_to_first_role,
                switch_to_last_role,
            },
            join, receipts_of,
        },
    },
    sql::logging::muted,
};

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

        let Some((start, rest)) = receipt.around_parameter("$1".len()) else {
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
