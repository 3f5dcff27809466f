//! The bodies of the two server-side functions that switch roles around the insert of a receipt.
//!
//! `Attempt::commit` runs the application's closure, and then inserts a *receipt*, a row that proves that the
//! transaction committed. The closure may run `set role tenant` for row-level security, and `tenant` may have no access
//! to the store's tables. So:
//!
//! 1. Before the closure, [`Function::KeepRole`] saves the session's *first* user and role in custom settings.
//! 2. After the closure, [`Function::ReceiptWithRole`] switches to them, inserts the receipt, and returns to the *last*
//!    user and role, which the closure has left the session with.
//!
//! The store uses an installed function only if its source equals the text here. So any edit, even of whitespace, needs
//! a new number in [`Function::name`].

use super::{Function, is_public_condition};
use crate::store::postgres::statements::{quoted, receipts_of};

/// Returns the body of [`Function::KeepRole`].
///
/// It also fails unless every role may call [`Function::ReceiptWithRole`]. If that later call failed instead, the
/// server would log it with its arguments, which contain the key and the closure's result. This call has no arguments,
/// and after its failure the store begins again with plain SQL.
pub(super) fn keep_role_body(table: &str) -> String {
    let oid = format!("{}::regprocedure", quoted(&Function::ReceiptWithRole.signature(table)));
    let is_public = is_public_condition(table, &oid);
    format!(
        "
declare
    ignored text := set_config('tower_idempotency.first_user', session_user, false)
        || set_config('tower_idempotency.first_role', current_setting('role'), false);
begin
    if not ({is_public}) then
        raise insufficient_privilege using message = 'tower-idempotency: a privilege was revoked, so this begins again';
    end if;
end"
    )
}

/// Returns the body of [`Function::ReceiptWithRole`].
///
/// Most closures switch no role, so the body tests that first, and skips all other expressions. If the saved role may
/// not insert receipts, the closure's role is used after all.
pub(super) fn receipt_with_role_body(table: &str) -> String {
    let add_receipt = format!("perform {}($1, $2, $3, $4, $5)", Function::Receipt.name(table));
    let receipts = quoted(&receipts_of(table));
    let first_user = "current_setting('tower_idempotency.first_user', true)";
    let first_role = "current_setting('tower_idempotency.first_role', true)";
    let switch_to_first = switch_to(first_user, first_role);
    let switch_to_last = switch_to("last_user", "last_role");
    format!(
        "
declare
    last_user text;
    last_role text;
    ignored text;
begin
    if session_user = {first_user} and current_setting('role') = {first_role} then
        {add_receipt};
        return;
    end if;
    last_user := session_user;
    last_role := current_setting('role');
    {switch_to_first}
    if not has_any_column_privilege({receipts}, 'insert') then
        {switch_to_last}
    end if;
    {add_receipt};
    {switch_to_last}
end"
    )
}

/// Returns the PL/pgSQL that switches to a user and a role until the transaction ends.
///
/// The user comes first, because changing the user resets the role. After `reset all`, the saved values are empty, and
/// nothing changes. The results are assigned to `ignored`, because an assignment costs less than `perform`.
fn switch_to(user: &str, role: &str) -> String {
    format!(
        "if {user} not in ('', session_user) then ignored := set_config('session_authorization', {user}, true); end if;
    if {role} not in ('', current_setting('role')) then ignored := set_config('role', {role}, true); end if;"
    )
}
