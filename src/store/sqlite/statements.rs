//! Turns the SQLite store's SQL templates into the statements for one table.
//!
//! The table's name is configurable, so the statements cannot be constants. Each template stands beside the function
//! that binds its parameters, in `batch.rs`, `unbatched.rs`, `reads.rs` or `purge.rs`. [`fill`] replaces these
//! placeholders:
//!
//! | placeholder | meaning |
//! | --- | --- |
//! | `{table}` | the quoted name of the table of idempotency keys |
//! | `{now}` | the current time, which SQLite reads once for each statement |
//! | `{forever}` | the time that stands for forever |
//! | `{in X}` | the time `X` milliseconds from now, or forever if `X` is null |
//!
//! For example, `{in $1}` becomes `coalesce({now} + ($1), {forever})`, whose placeholders are then replaced in turn.
//!
//! Times are in milliseconds since 1970. Durations are sent in milliseconds, but returned in microseconds, because the
//! code that reads rows is shared with the other databases.

use std::{sync::Arc, time::Duration};

use sqlx::{AssertSqlSafe, Sqlite, sqlite::SqliteArguments};

use super::{batch, purge, reads, transaction::RELEASE_SAVEPOINT, unbatched};
use crate::{
    fingerprint::hex,
    store::{Token, batch::Kind, sql::rows::micros},
};

/// The prefix of each statement text, which shows in logs that the statement comes from this crate.
pub(super) const TAG: &str = "/* tower-idempotency */";

/// SQLite's clock in whole milliseconds, which is the clock of the machine.
pub(super) const NOW: &str = "cast(round(unixepoch('subsec') * 1000) as integer)";

/// The time that stands for forever.
const FOREVER: i64 = i64::MAX;

/// One or more statements, and the values of their parameters.
pub(super) type Query = sqlx::query::Query<'static, Sqlite, SqliteArguments>;

/// The frequent statements for one table, whose texts are built once, when the store is created.
#[derive(Debug)]
pub(super) struct Statements {
    /// The texts for *batches*, which are transactions that hold the writes of several requests.
    ///
    /// A batch has a statement only for each [`Kind`] of write that occurs in it, so there is a text for each of the 16
    /// combinations. The index is a set of [bits](kind_bit). A batch with the first and third kind is at `0b0101`.
    batches: Vec<Arc<str>>,
    /// Stores a response within a handler's own transaction. It takes the parameters of a batch, and does not commit.
    /// It first releases a savepoint, which fails if that transaction has ended early.
    pub(super) complete_in_transaction: Arc<str>,
    pub(super) replace_token: Arc<str>,
    pub(super) lookup: Arc<str>,
    pub(super) list: Arc<str>,
    pub(super) list_by_purge_at: Arc<str>,
    pub(super) purge: Arc<str>,
    pub(super) shrink: Arc<str>,
}

impl Statements {
    /// Builds the statements for the table with this quoted name.
    pub(super) fn new(table: &str) -> Self {
        let combinations = 1 << Kind::ALL.len();
        let mut batches = Vec::with_capacity(combinations);
        for bits in 0..combinations {
            let kinds = Kind::ALL.into_iter().filter(|kind| bits & kind_bit(*kind) != 0);
            let template = batch::template(kinds) + batch::COMMIT;
            batches.push(fill(&template, table));
        }

        let completion = batch::template([Kind::Complete]);
        Self {
            batches,
            complete_in_transaction: fill(&format!("{RELEASE_SAVEPOINT}{completion}"), table),
            replace_token: fill(unbatched::REPLACE_TOKEN, table),
            lookup: fill(reads::LOOKUP, table),
            list: fill(reads::LIST, table),
            list_by_purge_at: fill(reads::LIST_BY_PURGE_AT, table),
            purge: fill(purge::PURGE, table),
            shrink: fill(purge::SHRINK, table),
        }
    }

    /// Returns the statements for a batch with these kinds of write.
    pub(super) fn batch(&self, kinds: impl Iterator<Item = Kind>) -> &Arc<str> {
        let bits = kinds.fold(0, |bits, kind| bits | kind_bit(kind));
        &self.batches[bits]
    }
}

/// Returns the bit that stands for a kind of write in an index of [`Statements::batches`]. This relies on the variants
/// of [`Kind`] being numbered from 0 without gaps.
fn kind_bit(kind: Kind) -> usize {
    1 << (kind as usize)
}

/// Replaces the placeholders of a template, and adds the [`TAG`]. `table` is the quoted name of the records table.
pub(super) fn fill(template: &str, table: &str) -> Arc<str> {
    // `{in X}` comes first, because it expands to other placeholders.
    let text = expand_future_times(template)
        .replace("{table}", table)
        .replace("{now}", NOW)
        .replace("{forever}", &FOREVER.to_string());
    format!("{TAG} {}", text.trim_start()).into()
}

/// Replaces each `{in X}` by an expression that still contains `{now}` and `{forever}`. `X` ends at the first `}`, so
/// it must not contain a placeholder itself.
fn expand_future_times(template: &str) -> String {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, placeholder)) = rest.split_once("{in ") {
        let (duration, after) = placeholder.split_once('}').expect("a brace is closed");
        text.push_str(before);
        text.push_str(&format!("coalesce({{now}} + ({duration}), {{forever}})"));
        rest = after;
    }
    text + rest
}

/// Starts a query from a filled template. The caller then binds its parameters.
pub(super) fn query(statements: &Arc<str>) -> Query {
    sqlx::query(AssertSqlSafe(Arc::clone(statements)))
}

/// Returns a duration in whole milliseconds, rounded up, or `None` for a duration that means forever.
pub(super) fn millis(duration: Duration) -> Option<i64> {
    micros(duration).map(round_up_to_millis)
}

pub(super) fn round_up_to_millis(micros: i64) -> i64 {
    let has_remainder = micros % 1000 > 0;
    micros / 1000 + i64::from(has_remainder)
}

/// Returns the token that identifies a row's owner as hexadecimal digits, because JSON has no binary values.
pub(super) fn token_hex(token: Token) -> String {
    hex(token.as_uuid().as_bytes())
}

#[cfg(test)]
mod tests {
    use sqlx::{AssertSqlSafe, Connection, SqliteConnection, SqlitePool};

    use super::*;
    use crate::store::sqlite::SqliteStore;

    #[test]
    fn a_batch_has_the_statements_of_its_calls_and_no_others() {
        let statements = Statements::new("keys");
        let count = |kinds: &[Kind]| statements.batch(kinds.iter().copied()).matches(';').count();
        assert_eq!(Kind::ALL.map(|kind| count(&[kind])), [5, 4, 4, 4]);
        assert_eq!((count(&Kind::ALL), count(&[Kind::Claim, Kind::Claim])), (8, 5));
    }

    #[tokio::test]
    async fn every_statement_finds_its_rows_by_an_index_and_scans_only_its_members() {
        let table = SqliteStore::new(SqlitePool::connect_lazy("sqlite::memory:").unwrap());
        let statements = Statements::new("idempotency_keys");
        let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        sqlx::raw_sql(AssertSqlSafe(table.ddl())).execute(&mut connection).await.unwrap();
        let all =
            [statements.batch(Kind::ALL.into_iter()), &statements.complete_in_transaction, &statements.replace_token];
        let statements = all.into_iter().chain([
            &statements.lookup,
            &statements.list,
            &statements.list_by_purge_at,
            &statements.purge,
        ]);
        let mut searches = 0;
        for statement in statements.flat_map(|text| text.split(';')) {
            let statement = statement.trim_start_matches(TAG).trim();
            if statement.is_empty() || ["commit", "release"].iter().any(|start| statement.starts_with(start)) {
                continue;
            }
            let plan: Vec<(i64, i64, i64, String)> =
                sqlx::query_as(AssertSqlSafe(format!("explain query plan {statement}")))
                    .fetch_all(&mut connection)
                    .await
                    .unwrap_or_else(|error| panic!("{error}: {statement}"));
            for (.., step) in plan {
                let is_scan = step.starts_with("SCAN") && !step.contains("VIRTUAL TABLE") && !step.contains("subquery");
                assert!(!is_scan, "{step}: {statement}");
                searches += usize::from(step.starts_with("SEARCH"));
            }
        }
        assert!(searches >= 8, "{searches}");
    }
}
