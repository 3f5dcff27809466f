//! Sends one statement with its parameters, either prepared or as text.
//!
//! Prepared statements are fastest, but some connection poolers lose them. So the store has three [`Protocol`]s. A
//! caller lists its parameters as [`Value`]s, which are the same for all three, and [`execute`] either binds them or
//! writes them into the text as [`literals`]. Timeouts and retries are left to the callers.
//!
//! The constructors of [`Value`] cover the columns of the store's table. A row, or *record*, is identified by a *scope*
//! (the user or tenant) and an idempotency *key*. Its *token* is the UUID of the request that owns it.

use std::{borrow::Cow, sync::Arc, time::Duration};

use sqlx::{
    Arguments, AssertSqlSafe, Connection, Encode, Error, PgConnection, Postgres, Type,
    encode::IsNull,
    error::BoxDynError,
    postgres::{PgArgumentBuffer, PgArguments, PgHasArrayType, PgRow, PgTypeInfo, types::Oid},
};
use uuid::Uuid;

use super::{
    literals,
    statements::{Shape, Statement},
};
use crate::store::{
    RecordId, StoreError, Token,
    sql::rows::{Columns, micros, stored_id},
};

/// Makes the server return bytes in hexadecimal, which is the only text format of bytes that sqlx can read.
const HEX_OUTPUT: &str = "set local bytea_output = hex";

/// How statements are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Each statement is prepared once per connection, under a name.
    Prepared,
    /// Each statement is one message, whose text includes all values. This leaves nothing on the connection.
    Text,
    /// Each statement is prepared without a name. This needs a transaction, during which a pooler keeps the same server
    /// connection.
    Unnamed,
}

impl Protocol {
    /// Returns the protocol to use instead of this one if the statement's text must not contain values.
    pub(super) fn hiding_values(self) -> Self {
        match self {
            Self::Prepared => Self::Prepared,
            Self::Text | Self::Unnamed => Self::Unnamed,
        }
    }
}

/// A parameter of a statement.
///
/// A [batch](Shape::Batch) statement serves several requests at once, and gets each parameter as an array, usually with
/// one element for each request. For a [single](Shape::Single) request, the vector has one element, which is sent by
/// itself.
#[derive(Debug)]
pub(super) enum Value<'a> {
    Texts(Vec<Cow<'a, str>>),
    Uuids(Vec<PgUuid>),
    Blobs(Vec<&'a [u8]>),
    /// `None` is sent as null.
    Integers(Vec<Option<i64>>),
}

impl<'a> Value<'a> {
    /// Returns the scopes of records, in the form in which the table stores them.
    pub(super) fn scopes(ids: impl IntoIterator<Item = &'a RecordId>) -> Self {
        Self::Texts(ids.into_iter().map(stored_id).map(|(scope, _key)| scope).collect())
    }

    pub(super) fn keys(ids: impl IntoIterator<Item = &'a RecordId>) -> Self {
        Self::Texts(ids.into_iter().map(|id| id.key().as_str().into()).collect())
    }

    pub(super) fn tokens(tokens: impl IntoIterator<Item = Token>) -> Self {
        Self::Uuids(tokens.into_iter().map(|token| PgUuid(*token.as_uuid())).collect())
    }

    /// Returns durations in microseconds. A duration that means forever is null.
    pub(super) fn durations(durations: impl IntoIterator<Item = Duration>) -> Self {
        Self::Integers(durations.into_iter().map(micros).collect())
    }

    /// Returns the scope of a record, in the form in which the table stores it.
    pub(super) fn scope(id: &'a RecordId) -> Self {
        Self::scopes([id])
    }

    pub(super) fn key(id: &'a RecordId) -> Self {
        Self::keys([id])
    }

    pub(super) fn token(token: Token) -> Self {
        Self::tokens([token])
    }

    /// Returns a duration in microseconds, or null if the duration means forever.
    pub(super) fn duration(duration: Duration) -> Self {
        Self::durations([duration])
    }

    pub(super) fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Self::Texts(vec![text.into()])
    }

    pub(super) fn blob(bytes: &'a [u8]) -> Self {
        Self::Blobs(vec![bytes])
    }

    pub(super) fn integer(integer: i64) -> Self {
        Self::Integers(vec![Some(integer)])
    }
}

/// Sends a statement, and returns all its rows.
pub(super) async fn execute(
    connection: &mut PgConnection,
    protocol: Protocol,
    statement: &Statement,
    values: &[Value<'_>],
) -> Result<Vec<PgRow>, Error> {
    if protocol == Protocol::Text {
        let text = format!("{} {HEX_OUTPUT}; {}", statement.tags, literals::inline(statement, values));
        return sqlx::raw_sql(AssertSqlSafe(text)).fetch_all(connection).await;
    }

    let arguments = bind(statement.shape, values).map_err(Error::Encode)?;
    let is_named = protocol == Protocol::Prepared;
    let query = sqlx::query_with(AssertSqlSafe(Arc::clone(&statement.text)), arguments).persistent(is_named);
    if is_named || connection.is_in_transaction() {
        return query.fetch_all(connection).await;
    }

    // Outside of a transaction, a pooler could switch server connections between preparing and executing.
    let mut transaction = connection.begin().await?;
    let rows = query.fetch_all(&mut *transaction).await?;

    // The store terminates its timed-out statements, and finds them by their tags, the SQL comments at their start. The
    // commit is what may hang, waiting for a standby, so it needs the tags too, and sqlx's own `commit` has none.
    // `and chain` opens an empty transaction, so the rollback below undoes nothing and only keeps sqlx in step.
    let commit = format!("{} commit and chain", statement.tags);
    sqlx::raw_sql(AssertSqlSafe(commit)).execute(&mut *transaction).await?;
    transaction.rollback().await?;
    Ok(rows)
}

/// Encodes the values as the arguments of a prepared statement.
fn bind(shape: Shape, values: &[Value<'_>]) -> Result<PgArguments, BoxDynError> {
    let mut arguments = PgArguments::default();
    for value in values {
        match value {
            Value::Texts(texts) => add_argument(&mut arguments, shape, texts)?,
            Value::Uuids(uuids) => add_argument(&mut arguments, shape, uuids)?,
            Value::Blobs(blobs) => add_argument(&mut arguments, shape, blobs)?,
            Value::Integers(integers) => add_argument(&mut arguments, shape, integers)?,
        }
    }
    Ok(arguments)
}

/// Adds one argument: the only element for a single call, and an array of all elements for a batch.
fn add_argument<'q, T>(arguments: &mut PgArguments, shape: Shape, elements: &'q Vec<T>) -> Result<(), BoxDynError>
where
    T: Encode<'q, Postgres> + Type<Postgres>,
    Vec<T>: Encode<'q, Postgres> + Type<Postgres>,
{
    match (shape, elements.as_slice()) {
        (Shape::Single, [element]) => arguments.add(element),
        _ => arguments.add(elements),
    }
}

/// Reads a condition that a statement returns as the integer 1 or 0. Null counts as false.
pub(super) fn read_flag(row: &PgRow, column: usize) -> Result<bool, StoreError> {
    Ok(row.number(column)? == Some(1))
}

/// A UUID that can be bound through sqlx's stable API, without enabling sqlx's `uuid` feature.
#[derive(Debug)]
pub(super) struct PgUuid(pub(super) Uuid);

// The OIDs of built-in types never change.
const UUID_OID: Oid = Oid(2950);
const UUID_ARRAY_OID: Oid = Oid(2951);

impl Type<Postgres> for PgUuid {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(UUID_OID)
    }
}

impl PgHasArrayType for PgUuid {
    fn array_type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(UUID_ARRAY_OID)
    }
}

impl Encode<'_, Postgres> for PgUuid {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        <&[u8] as Encode<'_, Postgres>>::encode(self.0.as_bytes(), buffer)
    }
}
