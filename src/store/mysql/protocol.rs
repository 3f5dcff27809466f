//! Writes values into statements, and reads the replies.
//!
//! Statements are sent as text, several in one round trip. Their values are hexadecimal or decimal literals, which mean
//! the same in every server mode and character set. So nothing has to be prepared, and proxies do not have to keep
//! prepared statements.

use std::{fmt::Write, future::poll_fn, pin::Pin};

use futures_core::Stream;
use sqlx::{AssertSqlSafe, Either, Error, MySqlConnection, mysql::MySqlRow};

use crate::fingerprint::hex;

/// The reply to one statement.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) affected: u64,
    pub(super) rows: Vec<MySqlRow>,
}

/// Sends statements, and returns one reply for each.
pub(super) async fn execute(connection: &mut MySqlConnection, statements: String) -> Result<Vec<Reply>, Error> {
    let mut stream = sqlx::raw_sql(AssertSqlSafe(statements)).fetch_many(connection);
    let mut replies = vec![Reply::default()];
    while let Some(item) = poll_fn(|context| Pin::new(&mut stream).poll_next(context)).await {
        match item? {
            Either::Left(done) => {
                if let Some(reply) = replies.last_mut() {
                    reply.affected = done.rows_affected();
                }
                replies.push(Reply::default());
            }
            Either::Right(row) => {
                if let Some(reply) = replies.last_mut() {
                    reply.rows.push(row);
                }
            }
        }
    }
    replies.pop();
    Ok(replies)
}

/// Replaces the placeholders of a statement by values, in order.
pub(super) fn fill<'a>(statement: &str, values: impl IntoIterator<Item = Value<'a>>) -> String {
    let mut text = String::with_capacity(statement.len() + 256);
    let mut parts = statement.split('?');
    text.push_str(parts.next().unwrap_or_default());
    let mut values = values.into_iter();
    for part in parts {
        if let Some(value) = values.next() {
            value.write(&mut text);
        }
        text.push_str(part);
    }
    text
}

/// A value in a statement.
#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    Bytes(&'a [u8]),
    Number(i64),
}

impl Value<'_> {
    pub(super) fn write(self, text: &mut String) {
        match self {
            Self::Bytes(bytes) => {
                let _ = write!(text, "x'{}'", hex(bytes));
            }
            Self::Number(number) => {
                let _ = write!(text, "{number}");
            }
        }
    }
}

/// Appends a condition for some records to a statement.
///
/// A single record is not written as a list, because MariaDB would then scan the whole table to delete it.
pub(super) fn where_ids<'a>(statement: &str, mut ids: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let values = |(scope, key): (&'a [u8], &'a [u8])| [Value::Bytes(scope), Value::Bytes(key)];
    if ids.len() == 1 {
        let id = ids.next().into_iter().flat_map(values);
        return format!("{statement}{}", fill("scope = ? and idempotency_key = ?", id));
    }
    let mut text = format!("{statement}(scope, idempotency_key) in (");
    for (number, id) in ids.enumerate() {
        text.push_str(if number == 0 { "" } else { ", " });
        text.push_str(&fill("(?, ?)", values(id)));
    }
    text.push(')');
    text
}
