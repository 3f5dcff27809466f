//! Builds SQL text with several statements, sends it in one round trip, and collects the replies.
//!
//! A prepared statement holds only one statement, and some proxies cannot keep it. So a [`Message`] writes its values
//! into the text. They are hexadecimal or decimal literals, which need no escaping, and mean the same in every SQL mode
//! and character set.
//!
//! Callers write each statement as a template with these placeholders:
//!
//! | placeholder | becomes                                               |
//! | ----------- | ----------------------------------------------------- |
//! | `?`         | the next [`Value`]                                    |
//! | `{at}`      | the current time plus the next value, in microseconds |
//! | `{table}`   | the quoted name of the store's table                  |
//!
//! ```text
//! template:  update {table} set expires_at = {at} where scope = ?
//! values:    Number(5), Bytes(b"ab")
//! text:      update `shop`.`keys` set expires_at = utc_timestamp(6) + interval 5 microsecond where scope = x'6162'
//! ```
//!
//! The text may end up in a log, where keys and responses do not belong. A message can therefore *hide* its values. It
//! then first sends all bytes into one session variable, as a bind parameter, which costs another round trip. In place
//! of `x'6162'`, the text has `substring(@tower_idempotency, 1, 2)`.

use std::{fmt::Write, mem, sync::Arc, time::Duration};

use futures_util::StreamExt;
use sqlx::{AssertSqlSafe, Either, Error, MySqlConnection, mysql::MySqlRow};

use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{Token, sql::rows::micros},
};

/// Shows in the server's process list and logs which application a statement belongs to.
pub(super) const TAG: &str = "/* tower-idempotency */ ";

/// The duration that stands for forever, in microseconds.
///
/// MySQL has no infinite date, and its dates end with the year 9999. So statements treat each time from the year 9000
/// on as forever.
pub(super) const FOREVER_MICROS: i64 = 7500 * 365 * 24 * 60 * 60 * 1_000_000;

/// The template that `{at}` stands for. Times are in UTC, whatever the time zone of the session.
const AT: &str = "utc_timestamp(6) + interval ? microsecond";

/// The value for one placeholder of a template.
#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    Bytes(&'a [u8]),
    Number(i64),
    /// `case token when … then … end`, with which one `update` gives each row its own value. The column `token` has the
    /// random ID of the request that owns the row.
    ByToken(&'a [TokenCase<'a>]),
}

/// One branch of a [`Value::ByToken`].
#[derive(Debug)]
pub(super) struct TokenCase<'a> {
    pub(super) token: &'a Token,
    pub(super) value: Value<'a>,
}

impl<'a> Value<'a> {
    pub(super) fn text(text: &'a str) -> Self {
        Self::Bytes(text.as_bytes())
    }

    pub(super) fn token(token: &'a Token) -> Self {
        Self::Bytes(token.as_uuid().as_bytes())
    }

    /// Returns a duration in whole microseconds, rounded up and limited to what a date can hold.
    pub(super) fn duration(duration: Duration) -> Self {
        Self::Number(micros(duration).unwrap_or(FOREVER_MICROS))
    }

    /// Returns the HTTP status code of a response.
    pub(super) fn status_of(response: &StoredResponse) -> Self {
        Self::Number(response.status().as_u16().into())
    }
}

/// Statements that are sent together in one round trip.
#[derive(Clone, Default)]
pub(super) struct Message {
    /// The quoted name of the records table.
    table: Arc<str>,
    text: String,
    /// The number of statements from `statement` or `from_sql`. SQL that other methods add is not counted.
    statements: usize,
    /// The bytes of all values, if they must stay out of the text. They are then sent first, into a session variable.
    hidden_values: Option<Vec<u8>>,
    /// Whether the text changes or restores session settings. After an error, the sender then has to restore them.
    uses_store_settings: bool,
}

impl Message {
    /// Starts an empty message for the table with this quoted name.
    pub(super) fn new(table: &Arc<str>) -> Self {
        Self {
            table: Arc::clone(table),
            text: String::with_capacity(1024),
            statements: 0,
            hidden_values: None,
            uses_store_settings: false,
        }
    }

    /// Returns a message whose text is complete, and contains no keys or responses. It counts as one statement.
    pub(super) fn from_sql(text: impl Into<String>) -> Self {
        Self { text: text.into(), statements: 1, ..Self::default() }
    }

    /// Sets whether keys and responses stay out of the text, which may be logged. Call this before adding a statement.
    pub(super) fn hiding_values(mut self, hides_values: bool) -> Self {
        self.hidden_values = hides_values.then(Vec::new);
        self
    }

    /// Adds a statement. The values replace the placeholders of its template, in order.
    ///
    /// # Panics
    ///
    /// Panics if the template has more placeholders than there are values, or an unknown word in braces.
    pub(super) fn statement(mut self, template: &str, values: &[Value<'_>]) -> Self {
        if self.statements > 0 {
            self.text.push_str("; ");
        }
        self.statements += 1;
        self.append_text(TAG).append(template, values)
    }

    /// Continues the last statement. The values replace the placeholders of the template, in order.
    pub(super) fn append(mut self, template: &str, values: &[Value<'_>]) -> Self {
        self.write_template(template, values);
        self
    }

    /// Calls `append_item` for each item, and puts the separator between the items.
    pub(super) fn append_list<T>(
        mut self,
        items: impl IntoIterator<Item = T>,
        separator: &str,
        append_item: impl Fn(Self, T) -> Self,
    ) -> Self {
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 {
                self.text.push_str(separator);
            }
            self = append_item(self, item);
        }
        self
    }

    /// Appends text as it is, without looking for placeholders.
    pub(super) fn append_text(mut self, text: &str) -> Self {
        self.text.push_str(text);
        self
    }

    /// Puts text in front of everything else, without looking for placeholders.
    pub(super) fn prepend_text(mut self, text: &str) -> Self {
        self.text.insert_str(0, text);
        self
    }

    /// Puts SQL in front of everything else, and ends that SQL with a semicolon.
    pub(super) fn preceded_by(self, sql: &str) -> Self {
        self.prepend_text("; ").prepend_text(sql)
    }

    /// Ends the last statement with a semicolon, and appends more SQL.
    pub(super) fn followed_by(self, sql: &str) -> Self {
        self.append_text("; ").append_text(sql)
    }

    /// Marks the message as one after whose failure the session's own settings have to be restored.
    pub(super) fn restoring_settings_on_error(mut self) -> Self {
        self.uses_store_settings = true;
        self
    }

    pub(super) fn uses_store_settings(&self) -> bool {
        self.uses_store_settings
    }

    pub(super) fn hides_values(&self) -> bool {
        self.hidden_values.is_some()
    }

    pub(super) fn is_one_statement(&self) -> bool {
        self.statements == 1
    }

    /// Returns the size of the message. Hidden values count as if they were in the text, so the same limits apply.
    pub(super) fn size_in_bytes(&self) -> usize {
        let hidden_bytes = self.hidden_values.as_ref().map_or(0, Vec::len);
        self.text.len() + 2 * hidden_bytes
    }

    /// Sends the statements, and returns one reply for each.
    pub(super) async fn send(self, connection: &mut MySqlConnection) -> Result<Vec<Reply>, Error> {
        let Some(hidden_values) = self.hidden_values.filter(|bytes| !bytes.is_empty()) else {
            return execute(connection, self.text).await;
        };

        sqlx::query("set @tower_idempotency = cast(? as binary)").bind(hidden_values).execute(&mut *connection).await?;
        let mut replies = execute(connection, self.text + "; set @tower_idempotency = null").await?;
        // The caller expects no reply for the statement that clears the variable.
        replies.pop();
        Ok(replies)
    }

    /// Writes a template, and replaces its placeholders.
    ///
    /// This takes one pass, and never searches its own output, because a database name may contain `?` or `{`.
    fn write_template(&mut self, template: &str, values: &[Value<'_>]) {
        let mut values = values.iter().copied();
        let mut rest = template;
        while let Some(start) = rest.bytes().position(|byte| byte == b'?' || byte == b'{') {
            self.text.push_str(&rest[..start]);
            let (placeholder, after_placeholder) = split_placeholder(&rest[start..]);
            match placeholder {
                "?" => self.write_value(values.next().expect("each placeholder has a value")),
                "{at}" => self.write_template(AT, &[values.next().expect("each placeholder has a value")]),
                "{table}" => self.text.push_str(&self.table),
                _ => unreachable!("no template has the word {placeholder}"),
            }
            rest = after_placeholder;
        }
        self.text.push_str(rest);
    }

    fn write_value(&mut self, value: Value<'_>) {
        match value {
            Value::Bytes(bytes) => self.write_bytes(bytes),
            Value::Number(number) => {
                // Writing to a `String` cannot fail.
                let _ = write!(self.text, "{number}");
            }
            Value::ByToken(cases) => {
                self.text.push_str("case token");
                for case in cases {
                    self.write_template(" when ? then ?", &[Value::token(case.token), case.value]);
                }
                self.text.push_str(" end");
            }
        }
    }

    /// Writes bytes as a literal, or as a part of the session variable that holds the hidden values.
    fn write_bytes(&mut self, bytes: &[u8]) {
        // With `sql_mode = ORACLE`, an empty `substring` would be null, so an empty value is always a literal.
        if let Some(hidden_values) = &mut self.hidden_values
            && !bytes.is_empty()
        {
            // SQL counts positions from 1.
            let start = hidden_values.len() + 1;
            hidden_values.extend_from_slice(bytes);
            let _ = write!(self.text, "substring(@tower_idempotency, {start}, {})", bytes.len());
        } else {
            let _ = write!(self.text, "x'{}'", hex(bytes));
        }
    }
}

/// Splits a text that starts with a placeholder into that placeholder and the text after it.
fn split_placeholder(text: &str) -> (&str, &str) {
    let length = if text.starts_with('?') { 1 } else { text.find('}').expect("braces are closed") + 1 };
    text.split_at(length)
}

/// The reply to one statement.
#[derive(Debug)]
pub(super) struct Reply {
    /// The number of rows that the statement has inserted, updated or deleted.
    pub(super) affected: u64,
    pub(super) rows: Vec<MySqlRow>,
}

/// Sends SQL text, and returns one reply for each of its statements.
async fn execute(connection: &mut MySqlConnection, statements: String) -> Result<Vec<Reply>, Error> {
    let mut stream = sqlx::raw_sql(AssertSqlSafe(statements)).fetch_many(connection);
    let mut replies = Vec::new();
    let mut rows = Vec::new();

    // For each statement, the stream yields the rows and then a summary.
    while let Some(item) = stream.next().await {
        match item? {
            Either::Right(row) => rows.push(row),
            Either::Left(summary) => {
                replies.push(Reply { affected: summary.rows_affected(), rows: mem::take(&mut rows) });
            }
        }
    }
    Ok(replies)
}
