//! The function that lets a completion and its commit travel in one message.
//!
//! It raises an error unless it has completed the record, so the server skips the `commit` behind it. It holds no data, and
//! a store that does not find it sends two messages.
//!
//! The same statement as text would be planned each time. `prepare` would need state in the session, which poolers do not
//! keep. With a procedure, `pg_stat_statements` would keep an entry for each `call`, with its values.

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection};

use super::{
    protocol::{Value, literal},
    statements::{
        TAG,
        handlers::{HAS_ROLE, OPEN, UNLESS_ABANDONED},
    },
};

/// The SQLSTATE if the run has lost its record.
pub(super) const LOST: &str = "TI001";

/// The SQLSTATE if the handler has ended its transaction.
pub(super) const ENDED: &str = "TI002";

/// The SQLSTATE if the handler has taken a role, and the store has not switched back.
pub(super) const UNEXPECTED_ROLE: &str = "TI003";

/// Scope, key, token, response, status, retention, and the handler's role if the store has switched to its own.
const PARAMETERS: &str = "text, text, uuid, bytea, int8, int8, text";

/// Completes and commits. An empty transaction stays open, and the driver ends it. `restore` precedes the commit.
pub(super) async fn commit(
    connection: &mut PgConnection,
    table: &str,
    values: &[Value<'_>],
    restore: &str,
) -> Result<(), Error> {
    // With exact types, no other function of this name can be chosen.
    let typed = values.iter().zip(PARAMETERS.split(", "));
    let values: Vec<_> = typed.map(|(value, kind)| format!("{}::{kind}", literal(value, false))).collect();
    let text = format!("{TAG} select {}({}); {restore} COMMIT and chain", name(table), values.join(", "));
    sqlx::raw_sql(AssertSqlSafe(text)).execute(connection).await.map(drop)
}

/// Returns whether the session may call the function. One with another owner than the table or another body, as after a
/// schema was renamed, does not count.
pub(super) async fn find(connection: &mut PgConnection, table: &str) -> Result<bool, Error> {
    let find = format!(
        "{TAG} select 1 from pg_proc p join pg_class c on c.relowner = p.proowner \
         where c.oid = to_regclass({}) and p.oid = to_regprocedure({}) and p.prosrc = {} \
         and has_function_privilege(p.oid, 'execute')",
        quoted(table),
        quoted(&format!("{}({PARAMETERS})", name(table))),
        quoted(&body(table)),
    );
    Ok(sqlx::raw_sql(AssertSqlSafe(find)).fetch_optional(connection).await?.is_some())
}

/// Creates the function if the session owns the table and the server allows it. Returns what [`find`] does.
pub(super) async fn create(connection: &mut PgConnection, table: &str) -> Result<bool, Error> {
    let is_owner = format!(
        "{TAG} select 1 from pg_class where oid = to_regclass({}) and pg_get_userbyid(relowner) = current_user",
        quoted(table)
    );
    if sqlx::raw_sql(AssertSqlSafe(is_owner)).fetch_optional(&mut *connection).await?.is_none() {
        return Ok(false);
    }
    // The lock timeout ends with the call, so the commit checks deferred constraints under that of the handler.
    let create = format!(
        "create or replace function {}({PARAMETERS}) returns void language plpgsql set lock_timeout = '2s' as {}",
        name(table),
        quoted(&body(table))
    );
    let mut savepoint = connection.begin().await?;
    match sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut *savepoint).await {
        Ok(_) => savepoint.commit().await?,
        Err(_) => savepoint.rollback().await?,
    }
    find(connection, table).await
}

/// Another body needs another number, because instances of two releases may share the database.
fn name(table: &str) -> String {
    format!("{}_complete_1\"", table.trim_end_matches('"'))
}

/// Does what `Statements::complete_in_transaction` does.
fn body(table: &str) -> String {
    format!(
        "
declare
    expires timestamptz := coalesce(clock_timestamp() + $6 * interval '1 microsecond', 'infinity');
begin
    if ({OPEN}) is not true then
        raise 'tower-idempotency: the handler has ended its transaction' using errcode = '{ENDED}';
    elsif $7 = '' and {HAS_ROLE} then
        raise 'tower-idempotency: the handler has taken a new role' using errcode = '{UNEXPECTED_ROLE}';
    elsif current_setting('synchronous_commit') = 'off' then
        set local synchronous_commit = on;
    end if;
    update {table} t set
        status = 'COMPLETED', response_status = $5, response_body = $4, expires_at = expires, updated_at = clock_timestamp(),
        purge_at = case when t.purge_at between expires - interval '1 hour' and expires then t.purge_at else expires end
    where t.scope = $1 and t.idempotency_key = $2 and t.token = $3
        and t.status = 'STARTED' and t.expires_at > clock_timestamp() {UNLESS_ABANDONED};
    if not found then
        raise 'tower-idempotency: the run has lost its key' using errcode = '{LOST}';
    elsif $7 <> '' then
        perform set_config('role', $7, true);
    end if;
end"
    )
}

/// Returns a string literal that does not depend on the settings of the session.
pub(super) fn quoted(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}
