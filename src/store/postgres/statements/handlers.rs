//! The statements that begin and end handlers' transactions.

/// Marks a handler's transaction. The mark disappears when the transaction ends.
pub(crate) const MARK_RUN: &str = "set local tower_idempotency.run = 'open'";

/// True while the marked transaction is open.
pub(crate) const OPEN: &str = "current_setting('tower_idempotency.run', true) = 'open'";

/// True if the handler has switched to another role.
pub(crate) const HAS_ROLE: &str = "current_setting('role') not in ('none', session_user)";

/// If a commit times out, the layer may end the lease, and nothing of the run may commit after that. A lease that has
/// merely expired still allows the commit.
pub(crate) const UNLESS_ABANDONED: &str = "and t.lease_until > t.updated_at";

/// The settings for a completion in a handler's transaction, which is committed immediately after it. Returns no row,
/// so nothing is completed, if the handler has ended its transaction.
///
/// If the commit never arrives because the process or the network stopped, the server soon ends the session and unlocks
/// the record. The lock timeout leaves time for a renewal of the same run, which may wait for an fsync or a standby.
pub(super) const IN_TRANSACTION: &str = r"(
    select was.lock_timeout, {durable}, set_config('idle_in_transaction_session_timeout', '10s', true),
        set_config('lock_timeout', '2s', true)
    from (select current_setting('lock_timeout') as lock_timeout where {open} offset 0) was offset 0
) settings";

/// Returns whether the handler has switched roles, and restores the handler's settings for the commit, which checks
/// deferred constraints.
pub(super) const RESTORE_SETTINGS: &str = "({has_role})::int4, set_config('lock_timeout', m.lock_timeout, true), \
    case when $7::text <> '' then set_config('role', $7::text, true) end";

/// Describes handlers' sessions with four values.
///
/// 1. Whether a session can switch to another role. Most applications connect as a role that cannot. For them, the
///    store omits `KEEP_ROLE` and `SWITCH_ROLE`, each of which costs as much as a plain insert.
/// 2. Whether the session belongs to the application alone. sqlx sends `extra_float_digits` when it logs in, and a
///    pooler that shares sessions logs in without it.
/// 3. Whether the application has set `default_transaction_read_only`, so that `reset` would not restore it.
/// 4. Whether transactions default to repeatable read or serializable.
pub(crate) const DESCRIBE_SESSION: &str = r"
select r.rolsuper or exists (select from pg_auth_members m where m.member = r.oid),
    (select source = 'client' from pg_settings where name = 'extra_float_digits'),
    (select source = 'session' from pg_settings where name = 'default_transaction_read_only'),
    current_setting('default_transaction_isolation') in ('repeatable read', 'serializable')
from pg_roles r where r.rolname = session_user";

/// Counts the tables that this transaction has written to. Reads take weaker locks, even with `for update`.
pub(crate) const COUNT_WRITES: &str = r"
select count(*) from pg_locks
where pid = pg_backend_pid() and locktype = 'relation' and mode not in ('AccessShareLock', 'RowShareLock')";

/// Follows the start of a handler's transaction, and makes all later transactions of the session read-only. The setting
/// is committed, so it survives a rollback. The chained transaction inherits the first one's mode, so it can write.
pub(crate) const REFUSE_LATER_WRITES: &str = "set default_transaction_read_only = on; commit and chain";

/// These undo `REFUSE_LATER_WRITES` once they are committed.
pub(crate) const RESET_WRITES: &str = "reset default_transaction_read_only;";
pub(crate) const ALLOW_WRITES: &str = "set default_transaction_read_only = off;";

/// Saves a session's role. This runs before a handler's transaction instead of in it, because after a query the handler
/// could no longer choose the isolation level.
pub(crate) const KEEP_ROLE: &str =
    "start transaction; select set_config('tower_idempotency.role', current_setting('role'), false); commit";

/// Returns the handler's role, and switches to the store's role for the completion, because a role for row-level
/// security may not have access to this table. The second column is 1 if the handler has switched roles but no original
/// role was saved, because the transaction began before the store knew that the session can switch roles.
///
/// The session gets back its original role. So if a handler forgot `local`, its role does not leak to the next user of
/// the connection.
pub(super) const SWITCH_ROLE: &str = r"
select was.role, (coalesce(was.kept, '') = '' and was.role not in ('none', session_user))::int4,
    case when was.kept <> '' then set_config('role', was.kept, false) end, set_config('role', {role}, true)
from (select current_setting('role') as role, current_setting('tower_idempotency.role', true) as kept offset 0) was";

/// Terminates the session. Only the session's user may do that, so the role is reset first.
pub(crate) const TERMINATE: &str = "select set_config('role', 'none', true), pg_terminate_backend(pg_backend_pid())";

/// The condition for a session that is read-only because its server was replaced.
pub(crate) const IF_READ_ONLY: &str =
    "where pg_is_in_recovery() or current_setting('default_transaction_read_only')::bool";
