//! The SQL that keeps the closure of `Attempt::commit` from committing without its
//! [receipt](../../../../ARCHITECTURE.md#glossary).
//!
//! There are two guards: a cursor at read committed, and a *spare level*, which is an extra nested transaction, at
//! higher isolation levels. [`commit`](super) explains them and sets them up, and [`receipt`](super::receipt) lifts
//! them in the message that commits.

use crate::store::postgres::app_session::OPEN;

// The guard at read committed.

/// Makes any commit fail, such as one that sqlx sends after it has lost count of its savepoints.
///
/// A commit reads a cursor `with hold` to its end, and this cursor raises an error when it is read, because it asks for
/// an unknown setting. No other failing query is as cheap to plan. Declaring the cursor takes a snapshot, so it is only
/// suitable for read committed.
pub(super) const REFUSE_COMMIT: &str = "declare tower_idempotency no scroll cursor with hold for select \
    current_setting('tower-idempotency: only `Attempt::commit` may commit this transaction')";

/// Undoes [`REFUSE_COMMIT`]. It fails unless the original transaction is still open.
pub(super) const ALLOW_COMMIT: &str = "close tower_idempotency";

/// Fails unless the isolation level is read committed, because the level cannot change within a savepoint. Unlike a
/// query, these statements are not planned.
pub(super) const CHECK_LEVEL: &str =
    "savepoint tower_idempotency; set transaction isolation level read committed; release savepoint tower_idempotency";

/// Replaces [`CHECK_LEVEL`] in a transaction that has run a query, after which the level cannot change either.
pub(super) const CHECK_LEVEL_AFTER_QUERY: &str = "set transaction isolation level read committed";

// The guard at higher isolation levels.

/// Precedes the savepoint that sqlx creates for the spare level, so that [`REMOVE_SPARE`] need not know sqlx's name.
pub(super) const BEFORE_SPARE: &str = "savepoint tower_idempotency";

/// Releases the savepoint of [`BEFORE_SPARE`], and with it the later savepoint of the spare level.
pub(super) const REMOVE_SPARE: &str = "release savepoint tower_idempotency";

/// Creates the savepoint to which sqlx rolls back when it leaves the spare level, after the transaction has ended. If
/// sqlx uses another name, that rollback fails, and the pool replaces the connection.
pub(super) const RESTORE_SPARE: &str = "savepoint _sqlx_savepoint_1";

/// Returns the isolation level. Unlike a query, this takes no snapshot.
pub(super) const SHOW_LEVEL: &str = "show transaction_isolation";

/// Returns what `now()` will be in a transaction that a later statement of the same message begins, in microseconds.
pub(super) const NEXT_BEGINS_AT: &str = "select (extract(epoch from statement_timestamp()) * 1000000)::int8";

/// Notes in the session that the closure's transaction has not committed. This statement is committed before that
/// transaction begins, so a rollback returns to this value.
///
/// The note is a flag instead of a unique value, because `pg_stat_statements` keeps an entry for each distinct `set`
/// statement.
pub(super) const NOTE_UNCOMMITTED: &str = "set tower_idempotency.committed = off";

/// Reverses [`NOTE_UNCOMMITTED`] within the closure's transaction, so the new value stays only if that transaction
/// commits.
pub(super) const NOTE_COMMITTED: &str = "set tower_idempotency.committed = on";

/// After a rollback, returns a row unless the closure's transaction had already committed.
pub(super) const IF_UNCOMMITTED: &str = "select where current_setting('tower_idempotency.committed', true) = 'off'";

/// The text by which the error of [`fail_if_ended`] is recognized.
pub(super) const ENDED_MESSAGE: &str = "tower-idempotency: the transaction has ended";

/// Returns a statement that fails unless the closure's transaction is still open.
///
/// `reset all` removes the transaction's mark, so a transaction that has begun at the expected time is accepted too.
pub(super) fn fail_if_ended(begun_at: i64) -> String {
    let is_open = format!("{OPEN} or (extract(epoch from now()) * 1000000)::int8 = {begun_at}");
    // A cast that fails is how plain SQL raises an error.
    format!("select (case when {is_open} then '1' else '{ENDED_MESSAGE}' end)::int4")
}
