//! The SQL that guards the transaction of `Attempt::commit`, and chooses the role for its
//! [receipt](../../../../ARCHITECTURE.md#glossary).
//!
//! The application's closure runs inside that transaction, and its writes must not commit without the receipt.
//! [`commit`](super::super::commit) joins these statements into messages, and explains the two guards: a cursor at read
//! committed, and a *spare level*, which is an extra nested transaction, at higher isolation levels.

use super::{handlers::OPEN, quoted};

// The guard at read committed.

/// Makes any commit fail, such as one that sqlx sends after it has lost count of its savepoints.
///
/// A commit reads a cursor `with hold` to its end, and this cursor raises an error when it is read, because it asks for
/// an unknown setting. No other failing query is as cheap to plan. Declaring the cursor takes a snapshot, so it is only
/// suitable for read committed.
pub(crate) const REFUSE_COMMIT: &str = "declare tower_idempotency no scroll cursor with hold for select \
    current_setting('tower-idempotency: only `Attempt::commit` may commit this transaction')";

/// Undoes [`REFUSE_COMMIT`]. It fails unless the original transaction is still open.
pub(crate) const ALLOW_COMMIT: &str = "close tower_idempotency";

/// Fails unless the isolation level is read committed, because the level cannot change within a savepoint. Unlike a
/// query, these statements are not planned.
pub(crate) const CHECK_LEVEL: &str =
    "savepoint tower_idempotency; set transaction isolation level read committed; release savepoint tower_idempotency";

/// Replaces [`CHECK_LEVEL`] in a transaction that has run a query, after which the level cannot change either.
pub(crate) const CHECK_LEVEL_AFTER_QUERY: &str = "set transaction isolation level read committed";

// The guard at higher isolation levels.

/// Precedes the savepoint that sqlx creates for the spare level, so that [`REMOVE_SPARE`] need not know sqlx's name.
pub(crate) const BEFORE_SPARE: &str = "savepoint tower_idempotency";

/// Releases the savepoint of [`BEFORE_SPARE`], and with it the later savepoint of the spare level.
pub(crate) const REMOVE_SPARE: &str = "release savepoint tower_idempotency";

/// Creates the savepoint to which sqlx rolls back when it leaves the spare level, after the transaction has ended. If
/// sqlx uses another name, that rollback fails, and the pool replaces the connection.
pub(crate) const RESTORE_SPARE: &str = "savepoint _sqlx_savepoint_1";

/// Returns the isolation level. Unlike a query, this takes no snapshot.
pub(crate) const SHOW_LEVEL: &str = "show transaction_isolation";

/// Returns what `now()` will be in a transaction that a later statement of the same message begins, in microseconds.
pub(crate) const NEXT_BEGINS_AT: &str = "select (extract(epoch from statement_timestamp()) * 1000000)::int8";

/// Clears the session's note that the closure's transaction has committed. It is committed before that transaction.
///
/// The note is a flag instead of a unique value, because `pg_stat_statements` keeps an entry for each distinct `set`
/// statement.
pub(crate) const NOTE_UNCOMMITTED: &str = "set tower_idempotency.committed = off";

/// Sets the note of [`NOTE_UNCOMMITTED`] within the closure's transaction, so the note stays only if that commits.
pub(crate) const NOTE_COMMITTED: &str = "set tower_idempotency.committed = on";

/// After a rollback, returns a row unless the closure's transaction had already committed.
pub(crate) const IF_UNCOMMITTED: &str = "select where current_setting('tower_idempotency.committed', true) = 'off'";

/// The text by which the error of [`fail_if_ended`] is recognized.
pub(crate) const ENDED_MESSAGE: &str = "tower-idempotency: the transaction has ended";

/// Returns a statement that fails unless the closure's transaction is still open.
///
/// `reset all` removes the transaction's mark, so a transaction that has begun at the expected time is accepted too.
pub(crate) fn fail_if_ended(begun_at: i64) -> String {
    let is_open = format!("{OPEN} or (extract(epoch from now()) * 1000000)::int8 = {begun_at}");
    // A cast that fails is how plain SQL raises an error.
    format!("select (case when {is_open} then '1' else '{ENDED_MESSAGE}' end)::int4")
}

// The call of the receipt function.

/// Sets a savepoint that preserves the closure's writes if the receipt function cannot be called, so that the plain
/// receipt statement can be sent instead.
///
/// A check before the transaction would leave a gap in which the function could be dropped or its privilege revoked.
pub(crate) const BEFORE_CALL: &str = "savepoint tower_idempotency_receipt";

/// Returns to the savepoint of [`BEFORE_CALL`] after the call has failed.
pub(crate) const UNDO_CALL: &str = "rollback to savepoint tower_idempotency_receipt";

// The role for the receipt. The session has its *first* user and role before the closure runs, and its *last* ones
// afterwards.

/// Saves the session's user and role before the closure runs. The saved values survive a `commit and chain`.
pub(crate) const SAVE_FIRST_ROLE: &str = "select set_config('tower_idempotency.first_user', session_user, false), \
    set_config('tower_idempotency.first_role', current_setting('role'), false)";

/// Two expressions that save the user and the role that the closure has left the session with.
const SAVE_LAST_ROLE: &str = "set_config('tower_idempotency.last_user', session_user, true), \
    set_config('tower_idempotency.last_role', current_setting('role'), true)";

/// Returns the statement that precedes a receipt.
///
/// It switches back to the session's original role, because a role for row-level security may not have access to the
/// store's tables. If the original role may not insert into the receipts table, the closure's role is kept.
pub(crate) fn switch_to_first_role(receipts_table: &str) -> String {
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
pub(crate) fn switch_to_last_role() -> String {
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
