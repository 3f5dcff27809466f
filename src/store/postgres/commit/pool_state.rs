//! Remembers what the transactions of `Attempt::commit` have learned about one of the application's pools.
//!
//! Such a transaction runs the application's closure, and then inserts a *receipt*, the row that proves that it
//! committed. The best SQL for that depends on the pool's sessions and on the store's optional server-side functions.
//! Asking the server each time would cost a round trip. So the first transaction asks, and later ones correct the
//! answers that turn out to be wrong.
//!
//! The flags only choose between forms of SQL, and publish no other data, so they are `Relaxed`.

use std::sync::{
    Mutex, OnceLock, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::store::{
    ReceiptStatement,
    postgres::app_session::{SessionDescription, SessionKind},
    sql::switchover::Switchover,
};

/// What earlier transactions have found out about the sessions of a pool.
#[derive(Default)]
pub(super) struct PoolState {
    /// Whether a pooler shares the sessions with other clients. The pool's first transaction sets this.
    kind: OnceLock<SessionKind>,
    /// Whether a closure may be able to run `set role`. This only ever changes to `true`.
    pub(super) can_switch_roles: AtomicBool,
    /// Whether the last session defaulted to another isolation level than read committed. For the next session, this is
    /// only a guess.
    pub(super) defaults_to_other_level: AtomicBool,
    /// Whether a session has failed to call the function that inserts a receipt.
    pub(super) lacks_receipt_function: AtomicBool,
    /// Whether a session has failed to call the function that saves its role.
    pub(super) lacks_role_functions: AtomicBool,
    /// The name of the store's table from the last receipt, if that table has the functions that save and switch roles.
    ///
    /// A transaction calls one of them when it begins, but learns its table only from its receipt, at the end. So it
    /// guesses that the table is the same as last time.
    last_role_table: Mutex<Option<String>>,
    /// Whether a session was recently found to be read-only, as after the primary has changed.
    pub(super) switchover: Switchover,
}

impl PoolState {
    pub(super) fn is_described(&self) -> bool {
        self.kind.get().is_some()
    }

    /// Saves a description, without overwriting what a concurrent transaction has learned about roles.
    pub(super) fn remember(&self, description: &SessionDescription) {
        self.can_switch_roles.fetch_or(description.can_switch_roles, Relaxed);
        self.defaults_to_other_level.store(description.keeps_snapshot, Relaxed);
        // This comes last, because it makes `is_described` true.
        self.kind.get_or_init(|| description.kind);
    }

    /// Returns the kind of the sessions. Until it is known, they count as shared, so that nothing changes them.
    pub(super) fn kind(&self) -> SessionKind {
        self.kind.get().copied().unwrap_or(SessionKind::Shared)
    }

    /// Returns the table whose role functions the next transaction should use, if it needs them.
    pub(super) fn expected_role_table(&self) -> Option<String> {
        if !self.can_switch_roles.load(Relaxed) || self.lacks_role_functions.load(Relaxed) {
            return None;
        }
        self.last_role_table.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Makes the next transaction expect the table of this receipt.
    pub(super) fn remember_table_of(&self, receipt: &ReceiptStatement) {
        let role_table = if receipt.has_role_functions { receipt.table.clone() } else { None };
        *self.last_role_table.lock().unwrap_or_else(PoisonError::into_inner) = role_table;
    }
}
