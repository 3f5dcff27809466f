//! The SQL that keeps the closure of `Attempt::commit` from committing too early.
//!
//! The closure's writes may commit only together with a *receipt*, the row that tells a retry that they are done. But
//! sqlx miscounts its nested transactions after a `begin` has failed or was cancelled, and may then send `COMMIT` for
//! an inner one. There are two guards against that:
//!
//! * At read committed, a cursor makes every commit fail until the store closes it.
//! * At higher isolation levels, the closure runs in a *spare level*. That is an extra nested sqlx transaction whose
//!   savepoint the store removes. If sqlx leaves that level by mistake, the server aborts the transaction.
//!
//! [`commit`](super) and [`spare`](super::spare) set the guards up, and [`receipt`](super::receipt) lifts them.

use crate::store::postgres::app_session::OPEN;

// The cursor.

/// Makes any commit fail.
///
/// A cursor `with hold` outlives its transaction, so the server runs its query during the commit. This query fails,
/// because it asks for a setting that does not exist. The setting's name serves as the error message. No other failing
/// query is as cheap to plan.
///
/// Declaring the cursor takes a snapshot. At repeatable read and above, the closure would be stuck with that snapshot.
pub(super) const REFUSE_COMMIT: &str = "declare tower_idempotency no scroll cursor with hold for select \
    current_setting('tower-idempotency: only `Attempt::commit` may commit this transaction')";

/// Undoes [`REFUSE_COMMIT`]. It fails unless the original transaction is still open.
pub(super) const ALLOW_COMMIT: &str = "close tower_idempotency";

/// Fails unless the isolation level is read committed.
///
/// Within a savepoint, the server accepts `set transaction` only if the level stays the same. That is cheaper than a
/// query for the level, which would have to be planned.
pub(super) const CHECK_LEVEL: &str =
    "savepoint tower_idempotency; set transaction isolation level read committed; release savepoint tower_idempotency";

/// Fails unless the isolation level is read committed, in a transaction that has already run a query. The level cannot
/// change after a query either, so this needs no savepoint.
pub(super) const CHECK_LEVEL_AFTER_QUERY: &str = "set transaction isolation level read committed";

// The spare level.

/// Precedes the savepoint that sqlx creates for the spare level, so that [`REMOVE_SPARE_SAVEPOINT`] need not know
/// sqlx's name.
pub(super) const SAVEPOINT_BEFORE_SPARE: &str = "savepoint tower_idempotency";

/// Releases the savepoint of [`SAVEPOINT_BEFORE_SPARE`], and with it the later savepoint of the spare level.
pub(super) const REMOVE_SPARE_SAVEPOINT: &str = "release savepoint tower_idempotency";

/// Creates the spare level's savepoint again, after the store has committed or rolled back with its own SQL.
///
/// sqlx rolls back to this savepoint when the spare level is dropped. The name is sqlx's own. If a new version of sqlx
/// uses another name, that rollback fails, and the pool replaces the connection.
pub(super) const RESTORE_SPARE_SAVEPOINT: &str = "savepoint _sqlx_savepoint_1";

/// Returns the isolation level. Unlike a query, this takes no snapshot.
pub(super) const SHOW_LEVEL: &str = "show transaction_isolation";

/// Selects the time at which the server received this message, in microseconds since 1970. If a later statement of the
/// message starts a transaction, that transaction's `now()` is this time.
pub(super) const SELECT_START_TIME: &str = "select (extract(epoch from statement_timestamp()) * 1000000)::int8";

/// Clears a flag in the session that shows whether the closure has committed by itself.
///
/// The store commits `off`, and then sets `on` inside the closure's transaction. A rollback returns to `off`, and only
/// a commit keeps `on`. It is a flag instead of a unique value, because `pg_stat_statements` keeps an entry for each
/// distinct `set` statement.
pub(super) const SET_COMMITTED_OFF: &str = "set tower_idempotency.committed = off";

/// Reverses [`SET_COMMITTED_OFF`] within the closure's transaction, so the new value stays only if that transaction
/// commits.
pub(super) const SET_COMMITTED_ON: &str = "set tower_idempotency.committed = on";

/// After a rollback, returns a row unless the closure's transaction had already committed.
pub(super) const SELECT_IF_UNCOMMITTED: &str =
    "select where current_setting('tower_idempotency.committed', true) = 'off'";

/// The text by which the error of [`fail_if_ended`] is recognized.
pub(super) const ENDED_MESSAGE: &str = "tower-idempotency: the transaction has ended";

/// Returns a statement that fails unless the closure's transaction is still open. `begun_at` is the result of
/// [`SELECT_START_TIME`].
///
/// The store recognizes the transaction by a local setting, which [`OPEN`] tests. A closure that runs `reset all`
/// removes that setting, so a transaction with the expected start time is accepted too.
pub(super) fn fail_if_ended(begun_at: i64) -> String {
    let is_open = format!("{OPEN} or (extract(epoch from now()) * 1000000)::int8 = {begun_at}");
    // A cast that fails is how plain SQL raises an error.
    format!("select (case when {is_open} then '1' else '{ENDED_MESSAGE}' end)::int4")
}
