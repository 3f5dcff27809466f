//! Sends a statement with its values: prepared, or as text.

use std::{borrow::Cow, sync::Arc};

use sqlx::{
    Arguments, AssertSqlSafe, Connection, Encode, Error, PgConnection, Postgres, Type,
    encode::IsNull,
    error::BoxDynError,
    postgres::{PgArgumentBuffer, PgArguments, PgHasArrayType, PgRow, PgTypeInfo, types::Oid},
};
use uuid::Uuid;

use super::statements::Statement;
use crate::fingerprint::hex;

/// How statements are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Prepared once per connection, under a name.
    Prepared,
    /// As text that includes all values, in one message. This leaves nothing on the connection.
    Text,
    /// Prepared without a name. This needs a transaction, during which a pooler keeps the same server connection.
    Unnamed,
}

impl Protocol {
    /// Returns a protocol that keeps values out of the text if sqlx logs it.
    pub(super) fn hiding_values(self, is_logged: bool) -> Self {
        if self == Self::Text && is_logged { Self::Unnamed } else { self }
    }
}

/// A parameter, with a value for each call of a batch. A statement for a single call uses the first value.
#[derive(Debug)]
pub(super) enum Value<'a> {
    Texts(Vec<Cow<'a, str>>),
    Uuids(Vec<PgUuid>),
    Blobs(Vec<&'a [u8]>),
    /// `None` is null.
    Integers(Vec<Option<i64>>),
}

/// A UUID that can be bound through sqlx's stable API, without enabling sqlx's `uuid` feature.
#[derive(Debug)]
pub(super) struct PgUuid(pub(super) Uuid);

/// The OIDs of built-in types never change.
const UUID: Oid = Oid(2950);
const UUID_ARRAY: Oid = Oid(2951);

impl Type<Postgres> for PgUuid {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(UUID)
    }
}

impl PgHasArrayType for PgUuid {
    fn array_type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(UUID_ARRAY)
    }
}

impl Encode<'_, Postgres> for PgUuid {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        <&[u8] as Encode<'_, Postgres>>::encode(self.0.as_bytes(), buffer)
    }
}

/// Sends a statement and returns all its rows.
pub(super) async fn execute(
    connection: &mut PgConnection,
    protocol: Protocol,
    statement: &Statement,
    values: &[Value<'_>],
) -> Result<Vec<PgRow>, Error> {
    match protocol {
        Protocol::Prepared | Protocol::Unnamed => {
            let mut arguments = PgArguments::default();
            for value in values {
                let added = match value {
                    Value::Texts(texts) => add(&mut arguments, statement, texts),
                    Value::Uuids(uuids) => add(&mut arguments, statement, uuids),
                    Value::Blobs(blobs) => add(&mut arguments, statement, blobs),
                    Value::Integers(integers) => add(&mut arguments, statement, integers),
                };
                added.map_err(Error::Encode)?;
            }
            let query = sqlx::query_with(AssertSqlSafe(Arc::clone(&statement.text)), arguments);
            let query = query.persistent(protocol == Protocol::Prepared);
            if protocol == Protocol::Prepared || connection.is_in_transaction() {
                return query.fetch_all(connection).await;
            }
            let mut transaction = connection.begin().await?;
            let rows = query.fetch_all(&mut *transaction).await?;
            // The commit has the same tags, because it is what waits for a standby and may have to be terminated.
            sqlx::raw_sql(AssertSqlSafe(format!("{} commit and chain", statement.tags)))
                .execute(&mut *transaction)
                .await?;
            transaction.rollback().await?;
            Ok(rows)
        }
        Protocol::Text => {
            let text = format!("{} {HEX_OUTPUT}; {}", statement.tags, inlined(statement, values));
            sqlx::raw_sql(AssertSqlSafe(text)).fetch_all(connection).await
        }
    }
}

fn add<'q, T>(arguments: &mut PgArguments, statement: &Statement, values: &'q Vec<T>) -> Result<(), BoxDynError>
where
    T: Encode<'q, Postgres> + Type<Postgres>,
    Vec<T>: Encode<'q, Postgres> + Type<Postgres>,
{
    match &values[..] {
        [value] if !statement.is_for_batches => arguments.add(value),
        _ => arguments.add(values),
    }
}

/// The driver can read bytes in text form only in this format.
const HEX_OUTPUT: &str = "set local bytea_output = hex";

/// Inserts the values into the text. Everything except numbers is written in hexadecimal, so nothing has to be escaped.
/// Backslashes are only in `E''` strings, which do not depend on `standard_conforming_strings`.
fn inlined(statement: &Statement, values: &[Value<'_>]) -> String {
    let mut text = String::with_capacity(statement.text.len());
    let mut copied = statement.tags.len();
    for &at in &statement.parameters {
        let value = &values[usize::from(statement.text.as_bytes()[at + 1] - b'1')];
        let literal = if statement.is_for_batches { array_literal(value) } else { literal(value) };
        text.extend([&statement.text[copied..at], &literal]);
        copied = at + 2;
    }
    text + &statement.text[copied..]
}

/// Returns a literal for the first value. It still needs a cast.
pub(super) fn literal(value: &Value<'_>) -> String {
    match value {
        Value::Texts(texts) => text_literal(&texts[0]),
        Value::Uuids(uuids) => format!("'{}'", uuids[0].0),
        Value::Blobs(blobs) => format!(r"E'\\x{}'", hex(blobs[0])),
        Value::Integers(integers) => integer_literal(integers[0]),
    }
}

/// Returns one literal for all values. With `array[..]`, `pg_stat_statements` would keep an entry for each batch size,
/// and for each sequence of short and long numbers, or of ASCII and other texts, within a batch.
fn array_literal(value: &Value<'_>) -> String {
    fn array<T>(values: &[T], element: impl Fn(&T) -> String) -> String {
        format!("{{{}}}", Vec::from_iter(values.iter().map(element)).join(","))
    }
    match value {
        Value::Texts(texts) => {
            text_literal(&array(texts, |text| format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))))
        }
        Value::Uuids(uuids) => format!("'{}'", array(uuids, |uuid| uuid.0.to_string())),
        Value::Blobs(blobs) => format!("E'{}'", array(blobs, |blob| format!(r"\\\\x{}", hex(blob)))),
        Value::Integers(integers) => format!("'{}'", array(integers, |integer| integer_literal(*integer))),
    }
}

fn integer_literal(integer: Option<i64>) -> String {
    integer.map_or("null".to_owned(), |integer| integer.to_string())
}

/// ASCII is the same in every database encoding, so it needs no conversion.
fn text_literal(text: &str) -> String {
    let digits = hex(text.as_bytes());
    if !text.is_ascii() {
        return format!(r"convert_from(E'\\x{digits}','UTF8')");
    }
    let escapes: String = (0..text.len()).flat_map(|at| [r"\x", &digits[2 * at..][..2]]).collect();
    format!("E'{escapes}'")
}
