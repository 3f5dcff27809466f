//! Stores a handler's response inside the handler's own transaction.
//!
//! In transactional mode, a handler's writes must commit together with its response, or a retry would repeat them. The
//! store has one row for each idempotency key, the *record*. To *complete* the record is to save the response in it.
//! That has to fail in two cases, so that the handler's writes do not commit:
//!
//! * This execution of the handler, the *run*, has lost the record, for example to a retry that took over while it was
//!   slow. Each owner writes its own token into the record, so the token then differs.
//! * The handler has ended the transaction itself.
//!
//! [`transaction`](super::transaction) calls [`complete`] once the handler has returned. There are two ways to
//! complete, whose conditions and parameters have to stay alike:
//!
//! | way | when | commit |
//! | --- | --- | --- |
//! | the server-side function of [`function_body`] | if [`may_call_function`] | in the same round trip |
//! | the statement [`COMPLETE_IN_TRANSACTION`] | otherwise | by the caller |
//!
//! # Roles
//!
//! The handler may have run `set role` for row-level security, and that role may have no access to the store's table.
//! So the record is completed under the store's role, and the handler gets its role back for the commit. That costs a
//! round trip, which is skipped for a database user that cannot switch roles. If such a user is granted a role later
//! and a handler uses it, that request fails, and the store handles roles from then on.

use std::sync::atomic::Ordering::Relaxed;

use sqlx::{AssertSqlSafe, Error, PgConnection, postgres::PgRow};

use super::{
    app_session::OPEN,
    dialect::{Resolved, Table},
    function::{Function, RUN_LOST, TRANSACTION_ENDED, UNEXPECTED_ROLE, WAIT_FOR_DISK},
    literals::scalar_literal,
    protocol::{Protocol, Value, execute, read_flag},
    sqlstate::{READ_ONLY_SQL_TRANSACTION, UNDEFINED_FUNCTION, has_code},
};
use crate::store::{
    Committed, StoreError,
    batch::{Call, Write},
    sql::{
        is_forbidden,
        logging::{can_mute, muted},
        rows::Columns,
        sqlstate,
        transaction::Completion,
    },
};

/// The size of the largest completion whose values are written into the SQL text. Parsing a longer text costs more than
/// the round trip that it saves.
const MAX_INLINE_BYTES: usize = 8 << 10;

/// Completes the record of `call` in the transaction that is open on the connection, and commits if that needs no
/// further round trip.
pub(super) async fn complete(
    table: &Table,
    connection: &mut PgConnection,
    resolved: &Resolved,
    call: &Call,
) -> Result<Completion, StoreError> {
    let mut handler_role = None;
    if table.dialect.handler_sessions.may_switch_roles() {
        handler_role = Some(switch_to_store_role(table, connection, resolved).await?);
    }

    if may_call_function(table, resolved, call) {
        return call_function_and_commit(table, connection, resolved, call, handler_role.as_deref()).await;
    }
    let committed = complete_with_statement(table, connection, call, handler_role.as_deref()).await?;
    Ok(Completion::Uncommitted(committed))
}

/// Saves a session's original role for [`SWITCH_ROLE`]. This runs before a handler's transaction instead of in it,
/// because after a query the handler could no longer choose the isolation level.
pub(super) const SAVE_ROLE: &str =
    "start transaction; select set_config('tower_idempotency.role', current_setting('role'), false); commit";

/// Switches to the store's role until the transaction ends.
///
/// `was.role` is the handler's role, and `was.kept` is the one that [`SAVE_ROLE`] has saved. The first two columns are
/// results, and are named below. The third makes `was.kept` the session's role again, so that a `set role` without
/// `local` does not leak to the next user of the connection. The fourth makes the switch, and so has to come last.
pub(super) const SWITCH_ROLE: &str = r"
select was.role, (coalesce(was.kept, '') = '' and was.role not in ('none', session_user))::int4,
    case when was.kept <> '' then set_config('role', was.kept, false) end, set_config('role', {role}, true)
from (select current_setting('role') as role, current_setting('tower_idempotency.role', true) as kept offset 0) was";

/// The column of [`SWITCH_ROLE`] with the role that the handler has left the session with.
const HANDLER_ROLE_COLUMN: usize = 0;

/// The column of [`SWITCH_ROLE`] that says whether the handler has switched roles although no original role was saved.
/// That happens if the transaction began before the store knew that the session can switch roles.
const IS_UNEXPECTED_ROLE_COLUMN: usize = 1;

/// Switches to the store's role, and returns the handler's role.
async fn switch_to_store_role(
    table: &Table,
    connection: &mut PgConnection,
    resolved: &Resolved,
) -> Result<String, StoreError> {
    let switched = execute(connection, table.dialect.protocol, &resolved.statements.switch_role, &[]).await;
    let rows = switched.map_err(|error| table.to_store_error(error))?;
    let row = rows.first().ok_or_else(|| StoreError::unavailable("the database returned no row"))?;

    if read_flag(row, IS_UNEXPECTED_ROLE_COLUMN)? {
        return Err(unexpected_role());
    }
    row.text(HANDLER_ROLE_COLUMN)
}

/// Returns whether the completion may be sent as a call of the function, whose text contains the key and the response.
fn may_call_function(table: &Table, resolved: &Resolved, call: &Call) -> bool {
    if !resolved.has_complete_function.load(Relaxed) || table.hides_values || call.bytes() > MAX_INLINE_BYTES {
        return false;
    }
    // The text must stay out of sqlx's log. So either sqlx logs no statements, or the store can mute it for this one.
    !table.transaction_pool.is_application_logged() || can_mute()
}

/// Completes the record, restores the session and commits, all in one message. If the function raises an error, the
/// server skips the rest of the message.
async fn call_function_and_commit(
    table: &Table,
    connection: &mut PgConnection,
    resolved: &Resolved,
    call: &Call,
    handler_role: Option<&str>,
) -> Result<Completion, StoreError> {
    let sessions = &table.dialect.handler_sessions;
    let values = parameters(call, handler_role);
    let complete = Function::Complete.call(&resolved.name, values.iter().map(scalar_literal));
    let restore = sessions.kind().restore_writes();

    // `restore` makes the session writable for its next user. sqlx does not know of this commit, and will still send a
    // rollback, so `and chain` leaves an empty transaction open for that.
    let message = AssertSqlSafe(format!("{complete}; {restore} COMMIT and chain"));
    let Err(error) = muted(sqlx::raw_sql(message).execute(connection)).await else {
        return Ok(Completion::Committed);
    };

    // The flag `has_complete_function` only chooses between the two ways to complete, so `Relaxed` is enough.
    if is_forbidden(&error) {
        // The privilege was revoked, or the handler has switched to a role that lacks it. The error does not say
        // which, so later requests prepare for both.
        resolved.has_complete_function.store(false, Relaxed);
        sessions.enable_role_handling();
        return Err(table.to_store_error(error));
    }
    match sqlstate(&error).as_deref() {
        Some(RUN_LOST) => Ok(Completion::Uncommitted(Committed::Lost)),
        Some(TRANSACTION_ENDED) => Ok(Completion::Uncommitted(Committed::Ended)),
        Some(UNEXPECTED_ROLE) => {
            sessions.enable_role_handling();
            Err(unexpected_role())
        }
        Some(UNDEFINED_FUNCTION) => {
            resolved.has_complete_function.store(false, Relaxed);
            Err(table.to_store_error(error))
        }
        _ => Err(table.to_store_error(error)),
    }
}

/// A condition that is true if the handler has switched to another role.
pub(super) const HAS_ROLE: &str = "current_setting('role') not in ('none', session_user)";

/// A further condition on the record `t`, which is false once the run has been given up on purpose.
///
/// A run owns its record until `lease_until`. If a commit times out, the layer may stop waiting and end that lease, and
/// the commit must not succeed afterwards. Ending a lease sets `lease_until` to no later than `updated_at`. A lease
/// that has merely expired is still later than `updated_at`, and allows the commit.
pub(super) const UNLESS_ABANDONED: &str = "and t.lease_until > t.updated_at";

/// Returns the body of [`Function::Complete`], which is the function form of [`COMPLETE_IN_TRANSACTION`]. Where that
/// statement returns no row, the function raises an error. [`parameters`] lists `$1` to `$7`.
///
/// The store uses an installed function only if its source equals this text. So any edit, even of whitespace or of an
/// inserted constant, needs a new number in the function's name.
pub(super) fn function_body(table: &str) -> String {
    format!(
        "
declare
    expires timestamptz := coalesce(clock_timestamp() + $6 * interval '1 microsecond', 'infinity');
begin
    if ({OPEN}) is not true then
        raise 'tower-idempotency: the handler has ended its transaction' using errcode = '{TRANSACTION_ENDED}';
    elsif $7 = '' and {HAS_ROLE} then
        raise 'tower-idempotency: the handler has taken a new role' using errcode = '{UNEXPECTED_ROLE}';
    {WAIT_FOR_DISK}
    end if;
    update {table} t set
        status = 'COMPLETED', response_status = $5, response_body = $4, expires_at = expires, updated_at = clock_timestamp(),
        purge_at = case when t.purge_at between expires - interval '1 hour' and expires then t.purge_at else expires end
    where t.scope = $1 and t.idempotency_key = $2 and t.token = $3
        and t.status = 'STARTED' and t.expires_at > clock_timestamp() {UNLESS_ABANDONED};
    if not found then
        raise 'tower-idempotency: the run has lost its key' using errcode = '{RUN_LOST}';
    elsif $7 <> '' then
        perform set_config('role', $7, true);
    end if;
end"
    )
}

/// Lists the parameters of both [`function_body`] and [`COMPLETE_IN_TRANSACTION`]. `handler_role` is the role to return
/// to, or `None` if the session has not switched to the store's role.
fn parameters<'a>(call: &'a Call, handler_role: Option<&'a str>) -> Vec<Value<'a>> {
    let Write::Complete { token, response, retention } = &call.write else {
        unreachable!("a transaction writes only completions")
    };
    vec![
        Value::scope(&call.id),                            // $1
        Value::key(&call.id),                              // $2
        Value::token(*token),                              // $3
        Value::blob(response.as_encoded()),                // $4
        Value::integer(response.status().as_u16().into()), // $5
        Value::duration(*retention),                       // $6
        Value::text(handler_role.unwrap_or("")),           // $7
    ]
}

/// Completes a record in a handler's transaction, which the caller commits next. It completes nothing and returns no
/// row if the run has lost its record, or if the handler has ended its transaction.
///
/// Read it from the inside out. The placeholders in braces are explained in [`statements`](super::statements).
///
/// * `was` saves the handler's lock timeout. It has a row only while the handler's transaction is open.
/// * `settings` makes the commit durable, and sets two timeouts. If the commit never arrives, the idle timeout ends the
///   session and unlocks the record. The lock timeout leaves time for a renewal of the run's own lease, which may wait
///   for an fsync or a standby.
/// * `offset 0` keeps the planner from merging the subqueries, so they run in this order.
/// * `purge_at` tells the purge when to look at the row. It is indexed, so it is left alone if it is close enough.
/// * `returning` restores the handler's lock timeout and role for the commit, which checks deferred constraints.
pub(super) const COMPLETE_IN_TRANSACTION: &str = "
update {table} t set
    status = 'COMPLETED', response_status = $5::int8, response_body = $4::bytea,
    expires_at = m.expires, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.expires - interval '1 hour' and m.expires
        then t.purge_at else m.expires end
from (select settings.*, {$6::int8} as expires from (
    select was.lock_timeout, {durable}, set_config('idle_in_transaction_session_timeout', '10s', true),
        set_config('lock_timeout', '2s', true)
    from (select current_setting('lock_timeout') as lock_timeout where {open} offset 0) was offset 0
) settings offset 0) m
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'STARTED' and t.expires_at > clock_timestamp() and {by_index}
{unless_abandoned} \
returning 1::int8, ({has_role})::int4, set_config('lock_timeout', m.lock_timeout, true), \
    case when $7::text <> '' then set_config('role', $7::text, true) end";

/// Returns a row while the handler's transaction is open.
pub(super) const IS_OPEN: &str = " select 1::int8, ({has_role})::int4 where {open}";

/// The column of [`COMPLETE_IN_TRANSACTION`] and of [`IS_OPEN`] that says whether the session has switched roles.
const HAS_ROLE_COLUMN: usize = 1;

/// Completes the record without the function, and leaves the commit or the rollback to the caller.
async fn complete_with_statement(
    table: &Table,
    connection: &mut PgConnection,
    call: &Call,
    handler_role: Option<&str>,
) -> Result<Committed, StoreError> {
    let sessions = &table.dialect.handler_sessions;
    let statement = &table.statements().complete_in_transaction;
    let values = parameters(call, handler_role);

    let mut rows = match execute(connection, statement_protocol(table), statement, &values).await {
        Ok(rows) => rows,
        Err(error) if is_refused_after_end(table, &error) => return Ok(Committed::Ended),
        Err(error) => {
            if is_forbidden(&error) {
                sessions.enable_role_handling();
            }
            return Err(table.to_store_error(error));
        }
    };

    // Without a row, either the run has lost its record, or the handler has ended its transaction.
    let is_applied = !rows.is_empty();
    if !is_applied {
        rows = select_if_open(table, connection).await?;
    }
    let Some(row) = rows.first() else {
        return Ok(Committed::Ended);
    };

    // The store believed that the handler could not switch roles, but it has. Its role may not see the record, which
    // would look like a lost record. And no role was saved to which the session could return. So the transaction has to
    // roll back.
    if handler_role.is_none() && read_flag(row, HAS_ROLE_COLUMN)? {
        sessions.enable_role_handling();
        return Err(unexpected_role());
    }
    Ok(if is_applied { Committed::Applied } else { Committed::Lost })
}

/// Returns the store's protocol, or one without values in the text if the application's statements may be logged.
fn statement_protocol(table: &Table) -> Protocol {
    let may_be_logged = table.hides_values || table.transaction_pool.is_application_logged();
    if may_be_logged { table.dialect.protocol.hiding_values() } else { table.dialect.protocol }
}

/// Returns whether the write has failed because the handler had ended its transaction. Unless a pooler shares the
/// session, the store has made all later transactions read-only, and this is the error that they give.
fn is_refused_after_end(table: &Table, error: &Error) -> bool {
    has_code(error, READ_ONLY_SQL_TRANSACTION) && table.dialect.handler_sessions.kind().is_dedicated()
}

async fn select_if_open(table: &Table, connection: &mut PgConnection) -> Result<Vec<PgRow>, StoreError> {
    let selected = execute(connection, table.dialect.protocol, &table.statements().is_open, &[]).await;
    selected.map_err(|error| table.to_store_error(error))
}

/// Returns the error for a handler that has switched roles although the store believed that it could not. The retry
/// can succeed, because the store then knows better.
fn unexpected_role() -> StoreError {
    StoreError::unavailable("the handler switched to a role that was granted only recently; retry the request")
}
