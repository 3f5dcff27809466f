//! Writes values into statements, and reads the replies.
//!
//! Statements are sent as text, several in one round trip. Their values are hexadecimal or decimal literals, which mean
//! the same in every server mode and character set. So nothing has to be prepared, and proxies do not have to keep
//! prepared statements.

use std::fmt::Write;

use futures_util::StreamExt;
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
    while let Some(item) = stream.next().await {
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

/// Sends statements that contain keys or responses. If sqlx logs their text, the bytes go ahead in a variable.
pub(super) async fn execute_hiding_values(
    connection: &mut MySqlConnection,
    statements: String,
    is_logged: bool,
) -> Result<Vec<Reply>, Error> {
    let Some((text, bytes)) = is_logged.then(|| extract_bytes(&statements)).filter(|(_, bytes)| !bytes.is_empty())
    else {
        return execute(connection, statements).await;
    };
    sqlx::query("set @tower_idempotency = cast(? as binary)").bind(bytes).execute(&mut *connection).await?;
    let mut replies = execute(connection, format!("{text}; set @tower_idempotency = null")).await?;
    replies.pop();
    Ok(replies)
}

/// Replaces each literal of [`Value::Bytes`] by a part of the variable, and returns the value of the variable too.
fn extract_bytes(statements: &str) -> (String, Vec<u8>) {
    let mut parts = statements.split("x'");
    let (mut text, mut all) = (parts.next().unwrap_or_default().to_owned(), Vec::new());
    for part in parts {
        let literal = part.split_once('\'').and_then(|(digits, rest)| {
            let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
            Some(((0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<_>>>()?, rest))
        });
        // In Oracle mode, an empty part would be null.
        if let Some((bytes, rest)) = literal.filter(|(bytes, _)| !bytes.is_empty()) {
            let _ = write!(text, "substring(@tower_idempotency, {}, {}){rest}", all.len() + 1, bytes.len());
            all.extend(bytes);
        } else {
            text.extend(["x'", part]);
        }
    }
    (text, all)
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
    /// What [`fill`] has made of other values.
    Expression(&'a str),
}

impl Value<'_> {
    pub(super) fn write(self, text: &mut String) {
        match self {
            Self::Bytes(bytes) => {
                let _ = write!(text, "x'{}'", hex(bytes));
            }
            Self::Expression(expression) => text.push_str(expression),
            Self::Number(number) => {
                let _ = write!(text, "{number}");
            }
        }
    }
}

/// Appends a condition for some records to a statement.
///
/// A list is the fastest form. But MariaDB would scan the whole table to delete a list of one, and finds nothing in a list
/// whose values are parts of a variable, as they are if the statement is logged.
pub(super) fn where_ids<'a>(
    statement: &str,
    ids: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>,
    is_logged: bool,
) -> String {
    let (start, each, between) = if ids.len() == 1 || is_logged {
        ("", "scope = ? and idempotency_key = ?", " or ")
    } else {
        ("(scope, idempotency_key) in ", "(?, ?)", ", ")
    };
    let ids: Vec<_> = ids.map(|(scope, key)| fill(each, [Value::Bytes(scope), Value::Bytes(key)])).collect();
    format!("{statement}{start}({})", ids.join(between))
}
