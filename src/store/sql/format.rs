//! The format version of a store's table, and the messages for a table that is missing or has another format.
//!
//! The *records table* has a row for each idempotency key, by which a retry is recognized. If that table is missing,
//! the obvious fix is to create a new one. But a retry of an earlier payment would find no row there, and would pay
//! again. So the messages here tell the operator to restore the table, and to create one only for a new installation.
//!
//! Each store's check of its schema compares the table that it finds with [`FORMAT`] and [`COLUMNS`].

use sqlx::Error;

use super::errors::Explained;

/// The table's format version, which is saved with the table. In a newer format, the columns may mean something else.
pub(crate) const FORMAT: i64 = 1;

/// The columns of this format, which identify a table that was copied or restored without its format version.
///
/// The stores compare this text with the names that the database reports. So the names have to stay in alphabetical
/// order, with one space between them.
pub(crate) const COLUMNS: &str = "attempt created_at expires_at idempotency_key lease_until purge_at request_hash response_body \
    response_status scope status token updated_at";

/// The advice for a store whose *receipts table* has disappeared. That optional second table has a row for each
/// transaction that `Attempt::commit` has committed, so that a retry does not repeat the transaction.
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

/// Returns the name of a table without its schema and its quotes, such as `keys` for `"shop"."keys"`.
fn bare_name(table: &str) -> &str {
    table.rsplit(['.', '"', '`']).find(|part| !part.is_empty()).unwrap_or(table)
}
