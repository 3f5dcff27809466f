//! Ends the transaction of `Attempt::commit`: inserts the receipt, and commits.
//!
//! The application's closure has written something, such as an order. The *receipt* is a row with the closure's result,
//! which tells a retry that the order exists. These things are left to do, in this order:
//!
//! 1. Check that the closure's transaction is still open, and lift the [guard](super::guards) against early commits.
//! 2. If the session can switch roles, return to its *first* role, which it had before the closure ran (see
//!    [`roles`](super::roles)).
//! 3. Insert the receipt.
//! 4. Switch back to the *last* role, with which the closure has left the session.
//! 5. Make the session writable again, and commit. Unless a pooler shares it, it was made read-only in case the
//!    transaction ended early.
//!
//! Each round trip holds one of the application's connections. So the steps are joined into one *message*, which is a
//! string of statements that the server runs up to the first error. The insert takes the cheapest form that is
//! possible:
//!
//! | form | when | round trips |
//! | --- | --- | --- |
//! | a call of a [server-side function](super::super::function) | normally | 1 |
//! | the plain insert with its value in the text, which is planned each time | without that function | 1 |
//! | the plain insert with a bound parameter | the value is long, or must stay out of logs | 3 |

use std::sync::atomic::Ordering::Relaxed;

use sqlx::{AssertSqlSafe, Error, PgConnection, query, raw_sql};

use super::{
    CommitTransaction,
    guards::{ALLOW_COMMIT, RESTORE_SPARE_SAVEPOINT, fail_if_ended},
    roles::{switch_to_first_role, switch_to_last_role},
};
use crate::store::{
    ReceiptStatement,
    postgres::{
        function::{Function, is_unusable},
        statements::{join, receipts_of},
    },
    sql::logging::muted,
};

/// The length of the only placeholder in the plain insert.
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
    /// Switches to the role from before the closure. `None` if the sessions cannot switch roles.
    to_first_role: Option<String>,
    /// Switches back to the closure's role, if the sessions can switch roles.
    to_last_role: Option<String>,
    /// Restores the session and commits. sqlx does not know of this commit, and sends a rollback when its `Transaction`
    /// is dropped. So `and chain` leaves an empty transaction open for that rollback.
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

        // `around_parameter` returns `None` unless the value is safe to put between quotes as it is.
        let Some((before_parameter, after_parameter)) = receipt.around_parameter(PLACEHOLDER_LEN) else {
            return send_with_bound_parameter(connection, receipt, &around).await;
        };
        let plain_insert =
            || around.with_role_switches(&format!("{before_parameter}'{}'{after_parameter}", receipt.parameter));

        let Some(call) = self.function_call(receipt, &around) else {
            let message = format!("{}; {}; {}", around.lift_guard, plain_insert(), around.commit);
            return send_muted(connection, message).await;
        };

        let message = format!("{}; {BEFORE_CALL}; {call}; {}", around.lift_guard, around.commit);
        let error = match send_muted(connection, message).await {
            Err(error) if is_unusable(&error) => error,
            result => return result,
        };

        // The function seems to be gone or forbidden, so the plain insert is tried. The rollback keeps the closure's
        // writes, and restores its role. But the commit can raise the same errors, for example in a deferred trigger.
        // Then the savepoint is gone, the rollback fails, and the error is final.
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
        // A spare level is an extra nested sqlx transaction, and only that sets `begun_at`. sqlx will roll back to its
        // savepoint when it is dropped, so the savepoint has to exist.
        let is_in_spare_level = begun_at.is_some();
        let commit = join(&[Some(&restore_and_commit), is_in_spare_level.then_some(RESTORE_SPARE_SAVEPOINT)]);

        Surroundings { lift_guard, to_first_role, to_last_role, commit }
    }

    /// Returns the SQL that inserts the receipt through a server-side function, including any switches of the role.
    /// Returns `None` if no function can be used.
    fn function_call(&self, receipt: &ReceiptStatement, around: &Surroundings) -> Option<String> {
        if self.pool_state.lacks_receipt_function.load(Relaxed) {
            return None;
        }

        // `ReceiptWithRole` switches roles itself, so it is called under whichever role the closure has chosen. If that
        // role lacked the privilege, the server would log the failed message, including the key and the result. So it
        // is used only if `begin` has checked, for this same table, that every role may call it.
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
