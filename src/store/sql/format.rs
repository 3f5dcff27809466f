//! The format of the records table, and the errors for a table that is missing or has another format.
//!
//! Each store's `schema.rs` compares the table that it finds with [`FORMAT`] and [`COLUMNS`]. The messages warn against
//! simply creating a new table, because retries would find no record there, and would run their work again.

use sqlx::Error;

use super::errors::Explained;

/// The table's format version, which is saved with the table. In a newer format, the columns may mean something else.
pub(crate) const FORMAT: i64 = 1;

/// The columns of this format. They identify a table that was copied or restored without its format version.
pub(crate) const COLUMNS: &str = "attempt created_at expires_at idempotency_key lease_until purge_at request_hash response_body \
    response_status scope status token updated_at";

/// The advice for a store whose receipts table has disappeared.
pub(super) const RECEIPTS_MISSING: &str = "the receipts table is missing. Restore it if you can, because without it, \
    retries of interrupted runs would repeat their commits. Otherwise finish the work of those runs manually before \
    you settle their keys, and then run `migrate_receipts`";

/// Explains why a table is rejected. A table with a `format` comes from a newer version of this crate. A table without
/// one belongs to another application, and `evidence` says how the store knows that.
pub(crate) fn explain_rejected_table(table: &str, format: Option<i64>, evidence: &str) -> String {
    match format {
        Some(newer) => format!(
            "the table {table} has format {newer}, but this version of tower-idempotency supports only \
             format {FORMAT}. Upgrade the crate"
        ),
        None => format!(
            "the table {table} was not created by this crate ({evidence}). If it holds your idempotency keys, repair it, \
             because retries would run again with an empty table. For a new installation, choose a different name \
             with the store's setter `table`"
        ),
    }
}

/// Explains that a table is missing, and how to restore or create it.
///
/// `store` is the name of the store's type, and `table` is the name of its records table. If the error in `source`
/// names the receipts table, the advice is about that table instead.
pub(crate) fn explain_missing_table(store: &str, table: &str, source: Option<Error>) -> Explained {
    let receipts_table = format!("{}_receipts", bare_name(table));
    let is_about_receipts = source.as_ref().is_some_and(|error| error.to_string().contains(&receipts_table));
    if is_about_receipts {
        return Explained { advice: RECEIPTS_MISSING.to_owned(), source };
    }

    let advice = format!(
        "the table {table} is missing. If it had records, check the database address, the schema and the user's \
         privileges, or restore the table, because retries would run again with an empty table. For a new \
         installation, run `{store}::migrate`, `idempotency migrate`, or the SQL that `{store}::ddl` returns"
    );
    Explained { advice, source }
}

/// Returns the name of a table without its schema and its quotes.
fn bare_name(table: &str) -> &str {
    table.rsplit(['.', '"', '`']).find(|part| !part.is_empty()).unwrap_or(table)
}
