//! Reads pages of records for operators and for the [recovery scan](../../../ARCHITECTURE.md#glossary).
//!
//! `sql::listing` decides where a page begins, and turns its rows into summaries. This module supplies the statements,
//! which read either by the primary key or by the index on `purge_at`.

use sqlx::mysql::MySqlRow;

use super::{
    MySqlStore,
    dialect::Table,
    protocol::{FOREVER_MICROS, Message, Value},
    session::Session,
};
use crate::store::{
    Filter, StoreError,
    sql::{
        listing::{Listing, Window},
        rows::Position,
    },
};

impl Listing for MySqlStore {
    type Row = MySqlRow;

    async fn by_key(&self, filter: &Filter, after: Position, limit: i64) -> Result<Vec<MySqlRow>, StoreError> {
        let table = &self.inner.table;
        let mut session = table.acquire_for_listing(filter).await?;

        let is_in_last_scope = after.scope == after.last_scope;
        let message = if is_in_last_scope {
            add_list_in_scope(table.message(&session), &after, limit)
        } else {
            add_list_across_scopes(table.message(&session), &after, limit)
        };
        fetch_rows(table, &mut session, message).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<MySqlRow>, StoreError> {
        let table = &self.inner.table;
        let mut session = table.acquire().await?;

        let message = add_list_by_purge_at(table.message(&session), window, limit);
        fetch_rows(table, &mut session, message).await
    }
}

/// Sends a message with one `select`, and returns the selected rows.
async fn fetch_rows(table: &Table, session: &mut Session, message: Message) -> Result<Vec<MySqlRow>, StoreError> {
    let replies = table.transact(session, message).await?;
    let select = replies.into_iter().next();
    Ok(select.map(|reply| reply.rows).unwrap_or_default())
}

/// The start of each listing, with the columns that `rows::page` reads.
///
/// The length of the response is always null, because the server would have to read the response for it. The times left
/// for the lease and for the record are null if they mean forever.
const SELECT_SUMMARIES: &str = "select scope, idempotency_key, attempt, status, response_status, null, \
    timestampdiff(microsecond, created_at, utc_timestamp(6)), \
    case when lease_until < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), lease_until) end, \
    case when expires_at < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), expires_at) end, token";

/// Reads the records after a position by the primary key, so a page costs the same wherever it begins.
///
/// The condition names the rest of the current scope and the later scopes separately, because neither server uses an
/// index to compare a pair.
const ACROSS_SCOPES: &str = " from {table} force index (primary) \
    where scope = ? and idempotency_key > ? or scope > ? order by scope, idempotency_key limit ?";

fn add_list_across_scopes(message: Message, after: &Position, limit: i64) -> Message {
    let values = [
        Value::text(&after.scope), // the rest of this scope
        Value::text(&after.key),
        Value::text(&after.scope), // the later scopes
        Value::Number(limit),
    ];
    message.statement(SELECT_SUMMARIES, &[]).append(ACROSS_SCOPES, &values)
}

/// Reads the records of one scope after a key.
///
/// MariaDB would read the whole index if [`ACROSS_SCOPES`] had an upper bound for the scope instead.
const IN_SCOPE: &str = " from {table} force index (primary) \
    where scope = ? and idempotency_key > ? order by scope, idempotency_key limit ?";

fn add_list_in_scope(message: Message, after: &Position, limit: i64) -> Message {
    let values = [Value::text(&after.scope), Value::text(&after.key), Value::Number(limit)];
    message.statement(SELECT_SUMMARIES, &[]).append(IN_SCOPE, &values)
}

/// Reads the records of a [`Window`], with `purge_at` as a further column in microseconds since 1970.
const BY_PURGE_AT: &str = ", timestampdiff(microsecond, '1970-01-01', purge_at) \
    from {table} where purge_at between {at} and {at} \
    and purge_at >= timestamp'1970-01-01 00:00:00' + interval ? microsecond order by purge_at limit ?";

fn add_list_by_purge_at(message: Message, window: Window, limit: i64) -> Message {
    let values = [
        Value::Number(window.start),
        Value::Number(window.end.unwrap_or(FOREVER_MICROS)),
        Value::Number(window.reached), // where the previous page has ended
        Value::Number(limit),
    ];
    message.statement(SELECT_SUMMARIES, &[]).append(BY_PURGE_AT, &values)
}
