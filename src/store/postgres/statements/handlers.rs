//! SQL fragments for the transactions that the store begins on the application's connections.
//!
//! The application's code runs inside these transactions, and may end them early or switch roles. The fragments let the
//! store detect that, and keep later writes from committing by themselves. They have no parameters, and are joined into
//! messages by [`app_session`](super::super::app_session), [`transaction`](super::super::transaction) and
//! [`commit`](super::super::commit).

/// Marks a handler's transaction. The mark disappears when the transaction ends.
pub(crate) const MARK_RUN: &str = "set local tower_idempotency.run = 'open'";

/// A condition that is true while the transaction that [`MARK_RUN`] has marked is open.
pub(crate) const OPEN: &str = "current_setting('tower_idempotency.run', true) = 'open'";

/// A condition that is true if the handler has switched to another role.
pub(crate) const HAS_ROLE: &str = "current_setting('role') not in ('none', session_user)";

/// A further condition on the record `t`, which is false once the layer has ended the record's lease.
///
/// The layer may end the lease if a commit times out, and nothing of the run may commit after that. A lease that has
/// merely expired still allows the commit.
pub(crate) const UNLESS_ABANDONED: &str = "and t.lease_until > t.updated_at";

/// Follows the start of a handler's transaction, and makes all later transactions of the session read-only.
///
/// The setting is committed, so it survives a rollback. The chained transaction inherits the first one's mode, so it
/// can write.
pub(crate) const REFUSE_LATER_WRITES: &str = "set default_transaction_read_only = on; commit and chain";

/// Undoes [`REFUSE_LATER_WRITES`] once it is committed, by returning to the session's default.
pub(crate) const RESET_WRITES: &str = "reset default_transaction_read_only;";

/// Undoes [`REFUSE_LATER_WRITES`] once it is committed, in a session whose application has changed that setting itself.
/// `reset` would discard the application's value.
pub(crate) const ALLOW_WRITES: &str = "set default_transaction_read_only = off;";

/// Terminates the session that sends it. Only the session's user may do that, so the role is reset first.
pub(crate) const TERMINATE: &str = "select set_config('role', 'none', true), pg_terminate_backend(pg_backend_pid())";

/// Limits a `select` to a session that is read-only, as after its server was replaced as the primary.
pub(crate) const IF_READ_ONLY: &str =
    "where pg_is_in_recovery() or current_setting('default_transaction_read_only')::bool";
