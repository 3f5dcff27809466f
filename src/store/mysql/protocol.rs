//! Writes values into statements, and reads the replies.
//!
//! Statements are sent as text, several in one round trip. Their values are hexadecimal or decimal literals, which mean
//! the same in every server mode and character set. So nothing has to be prepared, and proxies do not have to keep
//! prepared statements.

use std::{fmt::Write, sync::Arc};

use futures_util::StreamExt;
use sqlx::{AssertSqlSafe, Either, Error, MySqlConnection, mysql::MySqlRow};

use super::statements::{RESTORE, TAG, fragment};
use crate::fingerprint::hex;

/// A value in a statement.
#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    Bytes(&'a [u8]),
    Number(i64),
    /// A value that depends on the record's fencing token. Each pair is a token and its value.
    ByToken(&'a [[Value<'a>; 2]]),
}

/// Statements that are sent together in one round trip.
#[derive(Clone, Default)]
pub(super) struct Message {
    /// The quoted name of the table.
    table: Arc<str>,
    text: String,
    statements: usize,
    /// The bytes of all values, if they must stay out of the text. They are then sent first, into a session variable.
    hidden: Option<Vec<u8>>,
    has_settings: bool,
}

impl Message {
    pub(super) fn new(table: &Arc<str>, hides_values: bool) -> Self {
        let table = Arc::clone(table);
        let text = String::with_capacity(1024);
        Self { table, text, statements: 0, hidden: hides_values.then(Vec::new), has_settings: false }
    }

    /// Returns a message whose text is complete, and contains no keys or responses.
    pub(super) fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), statements: 1, ..Self::default() }
    }

    /// Adds a statement. The values replace the placeholders of its template, in order.
    pub(super) fn then<'a>(mut self, template: &str, values: impl IntoIterator<Item = Value<'a>>) -> Self {
        self.statements += 1;
        let separator = if self.statements > 1 { "; " } else { "" };
        self.text(separator).text(TAG).fill(template, values)
    }

    /// Continues the last statement with a template.
    pub(super) fn fill<'a>(mut self, template: &str, values: impl IntoIterator<Item = Value<'a>>) -> Self {
        self.expand(template, &mut values.into_iter());
        self
    }

    /// Only templates are parsed, never the output, because a database name may contain any character.
    fn expand<'a>(&mut self, mut template: &str, values: &mut impl Iterator<Item = Value<'a>>) {
        while let Some(at) = template.bytes().position(|byte| byte == b'?' || byte == b'{') {
            self.text.push_str(&template[..at]);
            let end = if template[at..].starts_with('?') { at } else { template.find('}').expect("braces are closed") };
            match &template[at..=end] {
                "?" => self.write(values.next().expect("each placeholder has a value")),
                "{table}" => self.text.push_str(&self.table),
                word => self.expand(fragment(word), values),
            }
            template = &template[end + 1..];
        }
        self.text.push_str(template);
    }

    fn write(&mut self, value: Value<'_>) {
        let _ = match (value, &mut self.hidden) {
            // In Oracle mode, an empty part of the variable would be null.
            (Value::Bytes(bytes), Some(hidden)) if !bytes.is_empty() => {
                let start = hidden.len() + 1;
                hidden.extend(bytes);
                write!(self.text, "substring(@tower_idempotency, {start}, {})", bytes.len())
            }
            (Value::Bytes(bytes), _) => write!(self.text, "x'{}'", hex(bytes)),
            (Value::Number(number), _) => write!(self.text, "{number}"),
            (Value::ByToken(cases), _) => {
                self.text.push_str("case token");
                cases.iter().for_each(|case| self.expand(" when ? then ?", &mut case.iter().copied()));
                self.text.write_str(" end")
            }
        };
    }

    /// Appends text as it is.
    pub(super) fn text(mut self, text: &str) -> Self {
        self.text.push_str(text);
        self
    }

    /// Writes each item, with a separator between them.
    pub(super) fn join<T>(
        self,
        items: impl IntoIterator<Item = T>,
        separator: &str,
        write: impl Fn(Self, T) -> Self,
    ) -> Self {
        items
            .into_iter()
            .enumerate()
            .fold(self, |all, (at, item)| write(all.text(if at > 0 { separator } else { "" }), item))
    }

    /// Puts text in front of everything else.
    pub(super) fn after(mut self, text: &str) -> Self {
        self.text.insert_str(0, text);
        self
    }

    /// Starts the message with `SETTINGS`, whose limits are filled in.
    pub(super) fn after_settings(self, settings: &str) -> Self {
        Self { has_settings: true, ..self.after("; ").after(settings) }
    }

    /// Ends the message with `RESTORE`.
    pub(super) fn restoring_settings(self) -> Self {
        Self { has_settings: true, ..self.text("; ").text(RESTORE) }
    }

    /// Returns whether the session still has the store's settings if this message fails.
    pub(super) fn has_settings(&self) -> bool {
        self.has_settings
    }

    pub(super) fn hides_values(&self) -> bool {
        self.hidden.is_some()
    }

    pub(super) fn is_one_statement(&self) -> bool {
        self.statements == 1
    }

    /// Returns the size of the message. Hidden values count as if they were in the text, so the same limits apply.
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + 2 * self.hidden.as_ref().map_or(0, Vec::len)
    }

    /// Sends the statements, and returns one reply for each.
    pub(super) async fn send(self, connection: &mut MySqlConnection) -> Result<Vec<Reply>, Error> {
        let Some(bytes) = self.hidden.filter(|bytes| !bytes.is_empty()) else {
            return execute(connection, self.text).await;
        };
        sqlx::query("set @tower_idempotency = cast(? as binary)").bind(bytes).execute(&mut *connection).await?;
        let mut replies = execute(connection, self.text + "; set @tower_idempotency = null").await?;
        replies.pop();
        Ok(replies)
    }
}

/// The reply to one statement.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) affected: u64,
    pub(super) rows: Vec<MySqlRow>,
}

async fn execute(connection: &mut MySqlConnection, statements: String) -> Result<Vec<Reply>, Error> {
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
