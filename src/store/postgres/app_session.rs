//! Begins and rolls back the transactions in which the application's own code runs, on the application's pool.
//!
//! That code is a [handler](super::transaction), or the closure of [`Attempt::commit`](super::commit). Its writes must
//! commit only together with the store's row that tells a retry that they are done. But the server or sqlx can end the
//! transaction while the code goes on. Its next `insert` would then commit by itself, and a retry would repeat it.
//!
//! So the store makes the session read-only for the time after the transaction, and *restores* it at the end:
//!
//! ```text
//! begin
//! set default_transaction_read_only = on    applies only to later transactions
//! commit and chain                          keeps that setting, and starts a transaction that can still write
//! ...                                       the application's code
//! rollback and chain                        or, on success, the store's row
//! reset default_transaction_read_only       restores the session
//! commit and chain                          leaves an empty transaction, which sqlx ends on drop
//! ```
//!
//! Behind a pooler such as PgBouncer, the setting would reach other clients, so the store leaves the session unchanged.
//!
//! The module also deals with a *switchover*, in which another server becomes the primary. The pool keeps its
//! connections to the old one, which can no longer write. A sqlx `Transaction` cannot close its connection, so such a
//! session is told to [terminate](TERMINATE) itself.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, PgPool, Postgres, Row, Transaction};

use super::sqlstate::{FEATURE_NOT_SUPPORTED, NO_ACTIVE_SQL_TRANSACTION, has_code};
use crate::store::sql::{
    is_forbidden, retries::is_broken, server::end_transaction, switchover::Switchover, transaction::ended_early,
};

/// Marks the transaction in which the application's code runs. The mark disappears when that transaction ends.
pub(super) const MARK_RUN: &str = "set local tower_idempotency.run = 'open'";

/// A condition that is true while the transaction that [`MARK_RUN`] has marked is open.
pub(super) const OPEN: &str = "current_setting('tower_idempotency.run', true) = 'open'";

/// Follows the start of a transaction, and makes all later transactions of the session read-only.
///
/// The setting is committed, so it survives a rollback. The chained transaction inherits the first one's mode, so it
/// can write.
const REFUSE_LATER_WRITES: &str = "set default_transaction_read_only = on; commit and chain";

/// Undoes [`REFUSE_LATER_WRITES`] once it is committed, by returning to the session's default.
const RESET_WRITES: &str = "reset default_transaction_read_only;";

/// Undoes [`REFUSE_LATER_WRITES`] once it is committed, in a session whose application has changed that setting itself.
/// `reset` would discard the application's value.
const ALLOW_WRITES: &str = "set default_transaction_read_only = off;";

/// Terminates the session that sends it. Only the session's user may do that, so the role is reset first.
pub(super) const TERMINATE: &str = "select set_config('role', 'none', true), pg_terminate_backend(pg_backend_pid())";

/// Limits a `select` to a session that is read-only, as after its server was replaced as the primary.
pub(super) const IF_READ_ONLY: &str =
    "where pg_is_in_recovery() or current_setting('default_transaction_read_only')::bool";

/// Whether the store may change the settings of a pool's sessions.
#[derive(Debug, Clone, Copy)]
pub(super) enum SessionKind {
    /// Each session belongs to one connection of the application.
    Dedicated {
        /// The statement that lets the session write again, with its semicolon.
        restore_writes: &'static str,
    },
    /// A pooler shares the sessions among its clients, so they must stay unchanged.
    Shared,
}

impl SessionKind {
    pub(super) fn is_dedicated(self) -> bool {
        matches!(self, Self::Dedicated { .. })
    }

    /// Returns the SQL that follows the start of a transaction and makes later transactions read-only, if the session
    /// may be changed.
    pub(super) fn refuse_later_writes(self) -> Option<&'static str> {
        self.is_dedicated().then_some(REFUSE_LATER_WRITES)
    }

    /// Returns the SQL that undoes [`refuse_later_writes`](Self::refuse_later_writes). It is empty, or ends with a
    /// semicolon, so another statement can follow directly.
    pub(super) fn restore_writes(self) -> &'static str {
        match self {
            Self::Dedicated { restore_writes } => restore_writes,
            Self::Shared => "",
        }
    }
}

/// What one session of a pool has shown about itself. The store expects the pool's other sessions to be alike.
pub(super) struct SessionDescription {
    pub(super) kind: SessionKind,
    /// Most applications connect as a role that cannot switch to another. For them, the store neither saves nor
    /// restores the role, each of which costs as much as a plain insert.
    pub(super) can_switch_roles: bool,
    /// Whether transactions default to repeatable read or serializable.
    pub(super) keeps_snapshot: bool,
}

/// Selects the facts of a [`SessionDescription`].
///
/// sqlx sends `extra_float_digits` when it logs in, and a pooler that shares sessions logs in without it. So the source
/// of that setting shows whether the session belongs to the application alone.
const DESCRIBE_SESSION: &str = r"
select r.rolsuper or exists (select from pg_auth_members m where m.member = r.oid),
    (select source = 'client' from pg_settings where name = 'extra_float_digits'),
    (select source = 'session' from pg_settings where name = 'default_transaction_read_only'),
    current_setting('default_transaction_isolation') in ('repeatable read', 'serializable')
from pg_roles r where r.rolname = session_user";

// The columns of `DESCRIBE_SESSION`.
const CAN_SWITCH_ROLES_COLUMN: usize = 0;
const IS_DEDICATED_COLUMN: usize = 1;
const HAS_SET_READ_ONLY_COLUMN: usize = 2;
const KEEPS_SNAPSHOT_COLUMN: usize = 3;

/// Describes any one session of the pool.
pub(super) async fn describe(pool: &PgPool) -> Result<SessionDescription, Error> {
    let row = sqlx::raw_sql(DESCRIBE_SESSION).fetch_one(pool).await?;
    let can_switch_roles = row.try_get(CAN_SWITCH_ROLES_COLUMN)?;
    let is_dedicated: Option<bool> = row.try_get(IS_DEDICATED_COLUMN)?;
    let has_set_read_only: Option<bool> = row.try_get(HAS_SET_READ_ONLY_COLUMN)?;
    let keeps_snapshot = row.try_get(KEEPS_SNAPSHOT_COLUMN)?;

    let kind = if is_dedicated == Some(true) {
        // If the application has set `default_transaction_read_only` itself, `reset` would not restore its value.
        let restore_writes = if has_set_read_only == Some(true) { ALLOW_WRITES } else { RESET_WRITES };
        SessionKind::Dedicated { restore_writes }
    } else {
        SessionKind::Shared
    };
    Ok(SessionDescription { kind, can_switch_roles, keeps_snapshot })
}

/// Returns the statement that begins a transaction at this isolation level, or else at the session's default level.
pub(super) fn begin_statement(isolation: Option<&str>) -> String {
    match isolation {
        Some(level) => format!("begin isolation level {level}"),
        None => "start transaction".to_owned(),
    }
}

/// Acquires a connection, and begins a transaction with these statements.
///
/// After a switchover, the pool still has connections to the old primary, and each of them would fail one transaction.
/// So for a while, each read-only session that the pool hands out is terminated first, up to the pool's size.
pub(super) async fn begin_on_primary(
    pool: &PgPool,
    switchover: &Switchover,
    statements: &str,
) -> Result<Transaction<'static, Postgres>, Error> {
    if !switchover.is_recent() {
        match pool.begin_with(AssertSqlSafe(statements)).await {
            // A standby rejects a serializable transaction with this error.
            Err(error) if has_code(&error, FEATURE_NOT_SUPPORTED) => switchover.start_test_period(),
            begun => return begun,
        }
    }

    // The test has a transaction of its own, at read committed, which a standby accepts.
    let test_and_begin =
        format!("begin isolation level read committed; {TERMINATE} {IF_READ_ONLY}; commit; {statements}");
    for _ in 0..pool.size() {
        match pool.begin_with(AssertSqlSafe(test_and_begin.as_str())).await {
            // The session has terminated itself, so the next try gets another one.
            Err(error) if is_broken(&error) => {}
            // The user lacks the privilege to terminate its sessions.
            Err(error) if is_forbidden(&error) => break,
            begun => return begun,
        }
    }
    pool.begin_with(AssertSqlSafe(statements)).await
}

/// Rolls back and restores the session, usually in one round trip. Fails if the transaction had already ended, or if
/// the connection is lost.
///
/// If the session is still read-only after it was restored, its server is no longer the primary. The session is then
/// terminated, because the pool would otherwise hand it to the next handler.
pub(super) async fn undo(
    connection: &mut PgConnection,
    kind: SessionKind,
    switchover: &Switchover,
) -> Result<(), Error> {
    let restore = kind.restore_writes();
    let mut failure = ended_early();

    if connection.is_in_transaction() {
        // Unlike a plain `rollback`, `rollback and chain` fails if no transaction is open. The message leaves an empty
        // transaction open, which the driver ends.
        let rollback = format!("rollback and chain; {restore} commit and chain; {TERMINATE} {IF_READ_ONLY}");
        match end_transaction::<Postgres>(connection, &rollback).await {
            Ok(()) => return Ok(()),
            Err(error) if has_code(&error, NO_ACTIVE_SQL_TRANSACTION) => {}
            Err(error) => failure = error,
        }
    }

    // The transaction has not ended as it should, but the session still has to be restored. If that fails too, the
    // session has terminated itself or the connection is broken. Either may mean a switchover, so the next transactions
    // test their sessions first.
    let clean_up = format!("rollback; {restore} {TERMINATE} {IF_READ_ONLY}");
    if end_transaction::<Postgres>(connection, &clean_up).await.is_err() {
        switchover.start_test_period();
    }
    Err(failure)
}
