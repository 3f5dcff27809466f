//! The SQL that switches roles around the insert of a receipt.
//!
//! `Attempt::commit` runs the application's closure, and then inserts a *receipt*, a row that proves that the
//! transaction committed. The closure may run `set role tenant` for row-level security, and `tenant` may have no access
//! to the store's tables. So the store keeps track of two identities, each of which is a user and a role:
//!
//! ```text
//! SAVE_FIRST_ROLE        saves the *first* identity, from before the closure
//! (the closure)          may switch to another one
//! switch_to_first_role   saves that one as the *last* identity, and switches to the first
//! (the receipt)
//! switch_to_last_role    switches back for the commit
//! ```
//!
//! The identities are kept in custom settings of the session, such as `tower_idempotency.first_role`. The server-side
//! functions in [`function`](super::super::function) use the same names for the first identity. The last argument of
//! `set_config` says whether the value ends with the transaction.

use crate::store::postgres::statements::quoted;

/// Saves the session's user and role before the closure runs. The saved values survive a `commit and chain`.
pub(super) const SAVE_FIRST_ROLE: &str = "select set_config('tower_idempotency.first_user', session_user, false), \
    set_config('tower_idempotency.first_role', current_setting('role'), false)";

/// Two expressions that save the user and the role that the closure has left the session with.
const SAVE_LAST_ROLE: &str = "set_config('tower_idempotency.last_user', session_user, true), \
    set_config('tower_idempotency.last_role', current_setting('role'), true)";

/// Returns the statement that precedes a receipt.
///
/// It switches back to the session's original role, because a role for row-level security may not have access to the
/// store's tables. If the original role may not insert into the receipts table, the closure's role is kept.
pub(super) fn switch_to_first_role(receipts_table: &str) -> String {
    let receipts = quoted(receipts_table);
    let to_first = switch_to_saved("first");
    let to_last = switch_to_saved("last");

    // Without the `usage` privilege on the schema, checking the table's privilege would raise an error.
    let may_insert = format!(
        "case when has_schema_privilege((parse_ident({receipts}))[1], 'usage') \
         then has_any_column_privilege({receipts}, 'insert') else false end"
    );
    // This relies on the server evaluating the columns from left to right, so that `may_insert` tests the first role.
    // `concat` only lets the two expressions of `to_last` stand where one is expected.
    format!("select {SAVE_LAST_ROLE}, {to_first}, case when not {may_insert} then concat({to_last}) end")
}

/// Returns the statement that follows a receipt. The commit runs deferred triggers, which need the closure's role.
pub(super) fn switch_to_last_role() -> String {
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
