//! Reads the rows (*records*) of several idempotency keys in one statement.
//!
//! [`look_up`] serves the store's `lookup` calls. `claims` and `writes` also read records, to find out why a statement
//! has not changed them. An expired record stays in the table until it is purged, so each row says whether it has
//! expired.
//!
//! The rows are read by position. [`column`](mod@column) lists the positions.

use std::collections::HashMap;

use sqlx::mysql::MySqlRow;

use super::{
    dialect::Table,
    primary_key::{PrimaryKey, append_condition},
    protocol::{Message, Reply, Value},
    session::Session,
    settings::NO_LIMIT,
};
use crate::store::{RecordId, StoreError, sql::server::Lookup};

/// Reads records in one statement, and returns a result for each ID, in the order of `ids`.
///
/// For a response above `max_bytes`, the result has only its size. That limits how much one statement returns.
pub(super) async fn look_up(
    table: &Table,
    session: &mut Session,
    ids: &[&RecordId],
    max_bytes: i64,
) -> Result<Vec<Lookup>, StoreError> {
    let rows = read_up_to(table, session, ids, max_bytes).await?;
    let lookups = ids.iter().map(|id| match rows.get(id) {
        Some(row) => Lookup::from_row(row, column::RECORD, column::OMITTED_BYTES),
        None => Lookup::ABSENT,
    });
    Ok(lookups.collect())
}

/// Reads the rows of records in one statement, without the responses that exceed `max_bytes`.
pub(super) async fn read_up_to(
    table: &Table,
    session: &mut Session,
    ids: &[&RecordId],
    max_bytes: i64,
) -> Result<RecordRows, StoreError> {
    let message = add_select_up_to(table.message(session), ids, max_bytes);
    let replies = table.transact(session, message).await?;
    RecordRows::from_replies(replies)
}

/// The rows of the records that a message has read.
#[derive(Default)]
pub(super) struct RecordRows(HashMap<PrimaryKey<'static>, MySqlRow>);

impl RecordRows {
    /// Collects the rows of all replies to a message.
    ///
    /// Each row is taken for a record, so the message must have no other `select` than those of this module.
    pub(super) fn from_replies(replies: Vec<Reply>) -> Result<Self, StoreError> {
        let mut rows = HashMap::new();
        for row in replies.into_iter().flat_map(|reply| reply.rows) {
            rows.insert(PrimaryKey::from_row(&row)?, row);
        }
        Ok(Self(rows))
    }

    /// Returns the row of a record, which may have expired, or `None` if the table has no such row.
    pub(super) fn get<'a>(&'a self, id: &'a RecordId) -> Option<&'a MySqlRow> {
        self.0.get(&PrimaryKey::of(id))
    }
}

/// The positions of the columns that [`SELECT`] and [`SELECT_UP_TO`] return.
///
/// ```text
/// 0 scope              3 token (the owner's ID)   6 status
/// 1 idempotency_key    4 request_hash             7 response_body
/// 2 whether expired    5 attempt                  8 microseconds until lease_until
/// ```
///
/// Both statements must keep this order. `PrimaryKey::from_row` reads columns 0 and 1. `rows::live_record`, which
/// PostgreSQL shares, reads columns 2 to 8.
pub(super) mod column {
    /// The first of the columns that `rows::live_record` reads.
    pub(crate) const RECORD: usize = IS_EXPIRED;
    pub(crate) const IS_EXPIRED: usize = 2;
    pub(crate) const TOKEN: usize = 3;
    pub(crate) const ATTEMPT: usize = 5;
    /// The size of an omitted response, which only `SELECT_UP_TO` returns.
    pub(crate) const OMITTED_BYTES: usize = 9;
}

/// Reads whole records. The caller appends the condition.
///
/// A `lease_until` from the year 9000 on stands for forever, and gives null.
const SELECT: &str = "select scope, idempotency_key, expires_at <= utc_timestamp(6), token, request_hash, \
    attempt, status, response_body, \
    case when lease_until >= '9000-01-01' then null \
        else timestampdiff(microsecond, utc_timestamp(6), lease_until) end \
    from {table} where ";

/// Adds a [`SELECT`] of one record.
pub(super) fn add_select_one(message: Message, id: &RecordId) -> Message {
    append_condition(message.statement(SELECT, &[]), &[PrimaryKey::of(id)])
}

/// Adds one [`SELECT`] of all these records.
pub(super) fn add_select(message: Message, ids: &[&RecordId]) -> Message {
    append_all_ids(message.statement(SELECT, &[]), ids)
}

/// Reads the columns of [`SELECT`], but omits each response above a limit, and returns its size in a further column.
const SELECT_UP_TO: &str = "select scope, idempotency_key, expires_at <= utc_timestamp(6), token, request_hash, \
    attempt, status, case when length(response_body) <= ? then response_body end, \
    case when lease_until >= '9000-01-01' then null \
        else timestampdiff(microsecond, utc_timestamp(6), lease_until) end, \
    case when length(response_body) > ? then length(response_body) end \
    from {table} where ";

fn add_select_up_to(message: Message, ids: &[&RecordId], max_bytes: i64) -> Message {
    let values = [
        Value::Number(max_bytes), // for the response
        Value::Number(max_bytes), // for the size of an omitted response
    ];
    append_all_ids(message.statement(SELECT_UP_TO, &values), ids)
}

/// Ends a `select` with the condition for these records, and lets it return all of them.
///
/// Without an explicit limit, the session's `sql_select_limit` could hide rows, whose keys would then look unused.
fn append_all_ids(message: Message, ids: &[&RecordId]) -> Message {
    let records: Vec<_> = ids.iter().map(|id| PrimaryKey::of(id)).collect();
    append_condition(message, &records).append_text(" ").append_text(NO_LIMIT)
}
