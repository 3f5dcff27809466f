//! Remembers what the store has learned about the database sessions of the application's pool.
//!
//! In transactional mode, a handler's writes and its stored response commit together on one of those sessions. The SQL
//! around that transaction depends on the session: for example, roles are saved and restored only if the handler could
//! run `set role`. Asking each time would cost a round trip. So the first [`transaction`](super::transaction) asks one
//! session, and the store expects the others to be alike.

use std::sync::{
    Mutex, MutexGuard, OnceLock, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use super::app_session::{SessionDescription, SessionKind};

/// What the store knows about the sessions in which handlers' transactions run. Its first transaction finds that out.
#[derive(Default)]
pub(super) struct HandlerSessions {
    /// Whether a pooler shares the sessions with other clients.
    kind: OnceLock<SessionKind>,
    /// Whether the sessions can switch to another role, or `None` while that is unknown.
    can_switch_roles: Mutex<Option<bool>>,
    /// Whether transactions default to repeatable read or serializable. It publishes no other data, so it is `Relaxed`.
    pub(super) keeps_snapshot: AtomicBool,
}

impl HandlerSessions {
    pub(super) fn is_described(&self) -> bool {
        self.kind.get().is_some()
    }

    /// Saves a description, without overwriting what a concurrent transaction has learned about roles.
    pub(super) fn remember(&self, description: &SessionDescription) {
        self.lock_can_switch_roles().get_or_insert(description.can_switch_roles);
        self.keeps_snapshot.store(description.keeps_snapshot, Relaxed);
        // This comes last, because it makes `is_described` true.
        self.kind.get_or_init(|| description.kind);
    }

    /// Returns the kind of the sessions. Until it is known, they count as shared, so that nothing changes them.
    pub(super) fn kind(&self) -> SessionKind {
        self.kind.get().copied().unwrap_or(SessionKind::Shared)
    }

    /// Returns `true` unless the sessions are known to be unable to switch roles.
    pub(super) fn may_switch_roles(&self) -> bool {
        self.lock_can_switch_roles().unwrap_or(true)
    }

    /// Makes all later transactions save and restore the role. The store calls this when a handler seems to have
    /// switched roles, because the pool's user may have been granted a role since the first transaction.
    pub(super) fn enable_role_handling(&self) {
        *self.lock_can_switch_roles() = Some(true);
    }

    fn lock_can_switch_roles(&self) -> MutexGuard<'_, Option<bool>> {
        self.can_switch_roles.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
