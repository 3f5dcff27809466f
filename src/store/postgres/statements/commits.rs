//! The statements that guard the transaction of `Attempt::commit`, and choose the role for its receipt.

use super::{handlers::OPEN, quoted};

/// Makes a commit fail, such as one that sqlx sends after it has lost count of its savepoints. A commit reads a cursor
/// `with hold` to its end, and this cursor raises an error when it is read, because it asks for an unknown setting. No
/// other failing query is as cheap to plan. Declaring it takes a snapshot, so it is only suitable for read committed.
pub(crate) const REFUSE_COMMIT: &str = "declare tower_idempotency no scroll cursor with hold for select \
    current_setting('tower-idempotency: only `Attempt::commit` may commit this transaction')";

/// Undoes `REFUSE_COMMIT`. Fails unless the original transaction is still open.
pub(crate) const ALLOW_COMMIT: &str = "close tower_idempotency";

/// This savepoint preserves the closure's writes if the receipt function cannot be called, so that the plain receipt
/// statement can be sent instead. A check before the transaction would leave a gap in which the function could be
/// dropped or its privilege revoked.
pub(crate) const BEFORE_CALL: &str = "savepoint tower_idempotency_receipt";
pub(crate) const UNDO_CALL: &str = "rollback to savepoint tower_idempotency_receipt";

/// Fails unless the isolation level is read committed, because the level cannot change within a savepoint. Unlike a
/// query, these statements are not planned.
pub(crate) const CHECK_LEVEL: &str =
    "savepoint tower_idempotency; set transaction isolation level read committed; release savepoint tower_idempotency";

/// Replaces `CHECK_LEVEL` in a transaction that has run a query, after which the level cannot change either.
pub(crate) const CHECK_LEVEL_AFTER_QUERY: &str = "set transaction isolation level read committed";

/// A part of the error of [`unless_ended`].
pub(crate) const ENDED: &str = "tower-idempotency: the transaction has ended";

/// Returns the isolation level. Unlike a query, this takes no snapshot.
pub(crate) const SHOW_LEVEL: &str = "show transaction_isolation";

/// Returns what `now()` will be in a transaction that a later statement of the same message begins, in microseconds.
pub(crate) const NEXT_BEGINS_AT: &str = "select (extract(epoch from statement_timestamp()) * 1000000)::int8";

/// The first of these statements is committed before the closure's transaction, and the second is sent within it. Their
/// text is constant, because `pg_stat_statements` keeps an entry for each distinct `set` statement.
pub(crate) const NOTE_UNCOMMITTED: &str = "set tower_idempotency.committed = off";
pub(crate) const NOTE_COMMITTED: &str = "set tower_idempotency.committed = on";

/// After a rollback, returns a row unless the closure's transaction had already committed.
pub(crate) const IF_UNCOMMITTED: &str = "select where current_setting('tower_idempotency.committed', true) = 'off'";

/// These statements enclose the savepoint that sqlx creates for the spare level, so they remove it whatever its name.
pub(crate) const BEFORE_SPARE: &str = "savepoint tower_idempotency";
pub(crate) const REMOVE_SPARE: &str = "release savepoint tower_idempotency";

/// Creates the savepoint to which sqlx rolls back when it leaves the spare level, after the transaction has ended. If
/// sqlx uses another name, that rollback fails, and the pool replaces the connection.
pub(crate) const RESTORE_SPARE: &str = "savepoint _sqlx_savepoint_1";

/// Saves the session's user and role before the closure runs. The saved values survive a `commit and chain`.
pub(crate) const KEEP_FIRST_ROLE: &str = "select set_config('tower_idempotency.first_user', session_user, false), \
    set_config('tower_idempotency.first_role', current_setting('role'), false)";

/// Saves the user and role that the closure has left the session with.
const KEEP_LAST_ROLE: &str = "set_config('tower_idempotency.last_user', session_user, true), \
    set_config('tower_idempotency.last_role', current_setting('role'), true)";

/// Returns a statement that fails unless the marked transaction is open. `reset all` removes the mark, so a transaction
/// with the expected start time is accepted too.
pub(crate) fn unless_ended(begun_at: i64) -> String {
    let is_open = format!("{OPEN} or (extract(epoch from now()) * 1000000)::int8 = {begun_at}");
    // A cast that fails is how plain SQL raises an error.
    format!("select (case when {is_open} then '1' else '{ENDED}' end)::int4")
}

/// Returns the statement that precedes a receipt. It switches back to the session's original role, because a role for
/// row-level security may not have access to the store's tables. If the original role may not insert into the receipts
/// table, the closure's role is kept.
pub(crate) fn take_first_role(receipts: &str) -> String {
    let receipts = quoted(receipts);
    let first = take("first");
    let last = take("last");
    // Without the `usage` privilege on the schema, checking the table's privilege would raise an error.
    let may_insert = format!(
        "case when has_schema_privilege((parse_ident({receipts}))[1], 'usage') \
         then has_any_column_privilege({receipts}, 'insert') else false end"
    );
    format!("select {KEEP_LAST_ROLE}, {first}, case when not {may_insert} then concat({last}) end")
}

/// Returns the statement that follows the receipt. The commit runs deferred triggers, which need the closure's role.
pub(crate) fn take_last_role() -> String {
    format!("select {}", take("last"))
}

/// Returns two expressions that switch to a saved user and role until the transaction ends. The user comes first,
/// because changing the user resets the role. After `reset all`, the saved values are gone, and nothing changes.
fn take(which: &str) -> String {
    let take = |setting: &str, name: &str| {
        let kept = format!("current_setting('tower_idempotency.{which}_{name}', true)");
        format!(
            "case when {kept} not in ('', current_setting('{setting}')) then set_config('{setting}', {kept}, true) end"
        )
    };
    format!("{}, {}", take("session_authorization", "user"), take("role", "role"))
}
