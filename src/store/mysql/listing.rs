//! The SQL that lists the store's rows, one page at a time.
//!
//! Each row is the *record* of one idempotency key. Its primary key is the *scope* (the user or tenant) and that key.
//! Operators list records, and so does a background task that looks for requests that died halfway. There are two
//! orders:
//!
//! * By the primary key, to go through all records or those of one scope.
//! * By the indexed column `purge_at`, the time from which a row may be purged. Unfinished work that has to be kept has
//!   a `purge_at` in a known range, decades ahead, so the index finds it without reading the other rows.
//!
//! `sql::listing` chooses the order and the start of each page, and parses the rows. In the SQL, each `?` and `{at}`
//! takes the next value, and `{at}` means now plus that many microseconds.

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

        // A listing of one scope begins in its last scope. For a listing of all scopes, `last_scope` sorts after every
        // real scope, so the two are never equal.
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

/// The start of each listing. The shared code reads these columns by position, so their order must stay:
///
/// ```text
/// 0 scope      3 status              6 age                     9 token
/// 1 key        4 HTTP status         7 time to lease_until
/// 2 attempt    5 response's length   8 time to expires_at
/// ```
///
/// Column 5 is always null, because the server would have to read the response to measure it. Times are in
/// microseconds. A date from the year 9000 on stands for forever, and gives null.
const SELECT_SUMMARIES: &str = "select scope, idempotency_key, attempt, status, response_status, null, \
    timestampdiff(microsecond, created_at, utc_timestamp(6)), \
    case when lease_until < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), lease_until) end, \
    case when expires_at < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), expires_at) end, token";

/// Reads the records after a position by the primary key, so a page costs the same wherever it begins.
///
/// The condition means `(scope, idempotency_key) > (?, ?)`. It names the rest of the current scope and the later scopes
/// separately, because neither server uses an index to compare a pair.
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

/// Reads the records whose `purge_at` lies in a [`Window`], from where the previous page has ended.
///
/// The text first adds column 10 to [`SELECT_SUMMARIES`]: `purge_at` in microseconds since 1970, for the next cursor.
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
