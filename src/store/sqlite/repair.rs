//! Finds and restores the indexes, constraints and triggers that the SQLite store's tables have lost.
//!
//! An operator copies a table, and renames the copy into its place. The rows are all there, but the indexes and
//! triggers stay with the old table, and keep their names. The store's check reports what [`Table::find_flaw`] finds,
//! and its migration runs [`Table::repair_statements`].
//!
//! The *records table* has a row for each idempotency key. The optional *receipts table* has a row for each transaction
//! that `Attempt::commit` has committed, so that a retry does not repeat it.
//!
//! | what is missing | [`Flaw`] | who repairs it |
//! | --- | --- | --- |
//! | the unique key of the records | `NoKey` | the operator |
//! | the unique key of the receipts | `ReceiptsWithoutKey` | the operator |
//! | the constraint that stops a superseded handler's receipt | `Unfenced` | the operator |
//! | the trigger that deletes a record's receipts | `ReceiptsUnlinked` | the migration |
//! | the index by which expired records are found | none, because it only adds speed | the migration |
//!
//! Table names are put into the SQL text here. That is safe, because they contain only `a-z`, `0-9` and `_`.

use sqlx::{Error, SqliteConnection};

use super::{
    errors::misconfigured,
    schema::{Tables, counts_any, fetch_number},
    table::Table,
};
use crate::store::sql::repair::Flaw;

/// An index that the store relies on.
struct Index {
    /// The names of its columns in order, separated by spaces.
    columns: &'static str,
    must_be_unique: bool,
}

const RECORDS_KEY: Index = Index { columns: "scope idempotency_key", must_be_unique: true };
const RECEIPTS_KEY: Index = Index { columns: "scope idempotency_key created_at name_hash", must_be_unique: true };
const PURGE_INDEX: Index = Index { columns: "purge_at", must_be_unique: false };

/// The condition on `pragma_table_info` that finds the row ID of the records table.
const IS_ROW_ID: &str = "name = 'id' and type like 'integer' and pk = 1";

/// The condition on `pragma_table_info` that finds a column of the receipts table which rejects nulls.
const REJECTS_NULLS: &str = "name = 'created_at' and \"notnull\"";

impl Table {
    /// Returns the first thing that the store needs and the tables lack.
    ///
    /// The flaws that need an operator come first. So [`repair_statements`](Self::repair_statements) knows that there
    /// is none of those if it gets `ReceiptsUnlinked`.
    pub(super) async fn find_flaw(&self, connection: &mut SqliteConnection) -> Result<Option<Flaw>, Error> {
        if !has_index(connection, &self.name, &RECORDS_KEY).await? {
            return Ok(Some(Flaw::NoKey));
        }

        // The receipts table is optional, and an unrelated table may have its name.
        let receipts = self.receipts_name();
        if !has_column(connection, &receipts, "name = 'name_hash'").await? {
            return Ok(None);
        }

        if !has_index(connection, &receipts, &RECEIPTS_KEY).await? {
            return Ok(Some(Flaw::ReceiptsWithoutKey));
        }
        if !rejects_late_receipts(connection, &receipts).await? {
            return Ok(Some(Flaw::Unfenced));
        }
        if !has_delete_trigger(connection, &self.name, &receipts).await? {
            return Ok(Some(Flaw::ReceiptsUnlinked));
        }
        Ok(None)
    }

    /// Returns the statements that add what is missing, which may be none. Fails if a table needs a manual repair.
    pub(super) async fn repair_statements(
        &self,
        connection: &mut SqliteConnection,
        tables: Tables,
    ) -> Result<String, Error> {
        let table = &self.name;
        let must_create_receipts =
            tables == Tables::RecordsAndReceipts && !self.is_receipts_name_used(connection).await?;

        let flaw = self.find_flaw(connection).await?;
        if let Some(flaw @ (Flaw::NoKey | Flaw::ReceiptsWithoutKey | Flaw::Unfenced)) = flaw {
            return Err(misconfigured(self.manual_repair_advice(connection, flaw).await?));
        }

        let mut statements = String::new();
        if must_create_receipts || flaw == Some(Flaw::ReceiptsUnlinked) {
            // A renamed table may still have a trigger with this name, which would keep the DDL from creating one.
            statements += &format!("drop trigger if exists main.\"{table}_removed\"; {}", self.receipts_ddl());
        }
        if !has_index(connection, table, &PURGE_INDEX).await? {
            let suffix = index_name_suffix(connection).await?;
            let records = self.quoted_name();
            statements += &format!("create index main.\"{table}_purge_at{suffix}\" on {records} (purge_at);");
        }
        Ok(statements)
    }

    /// Tells an operator how to repair a flaw that a migration does not repair.
    async fn manual_repair_advice(&self, connection: &mut SqliteConnection, flaw: Flaw) -> Result<String, Error> {
        if let Some(advice) = self.index_advice(connection, flaw).await? {
            return Ok(advice);
        }
        Ok(format!(
            "{}, and SQLite cannot add one; rename that table, run the migration, and copy all rows into the new \
             table before the service starts",
            flaw.describe(&self.quoted_name())
        ))
    }

    /// Returns the advice to create a unique index, or `None` if an index does not repair this flaw.
    pub(super) async fn index_advice(
        &self,
        connection: &mut SqliteConnection,
        flaw: Flaw,
    ) -> Result<Option<String>, Error> {
        let (table, key, intact_column) = match flaw {
            Flaw::NoKey => (self.name.clone(), &RECORDS_KEY, IS_ROW_ID),
            Flaw::ReceiptsWithoutKey => (self.receipts_name(), &RECEIPTS_KEY, REJECTS_NULLS),
            _ => return Ok(None),
        };

        // A table from `create table … as select` has also lost its row IDs and `not null` constraints, so an index
        // alone would not repair it. `intact_column` tests for one of those.
        if !has_column(connection, &table, intact_column).await? {
            return Ok(None);
        }

        let suffix = index_name_suffix(connection).await?;
        let columns = key.columns.replace(' ', ", ");
        // The names are in brackets, because `Debug` output and JSON logs would escape double quotes, so that the
        // statement could not be pasted.
        Ok(Some(format!(
            "{}; add it with `create unique index [{table}_key{suffix}] on [{table}] ({columns})`, \
             and then run `migrate`",
            flaw.describe(&self.quoted_name())
        )))
    }

    /// Returns whether anything in the database has the name of the receipts table.
    async fn is_receipts_name_used(&self, connection: &mut SqliteConnection) -> Result<bool, Error> {
        let receipts = self.receipts_name();
        counts_any(connection, format!("select count(*) from main.sqlite_schema where name = '{receipts}'")).await
    }
}

/// Returns whether a table has an index that covers all rows, and has exactly the columns of `index`.
///
/// In SQLite, `true` is 1 and `false` is 0. So `"unique" >= false` accepts any index, and `>= true` only a unique one.
async fn has_index(connection: &mut SqliteConnection, table: &str, index: &Index) -> Result<bool, Error> {
    let Index { columns, must_be_unique } = index;
    let count = format!(
        "select count(*) from pragma_index_list('{table}', 'main') i \
         where not i.partial and i.\"unique\" >= {must_be_unique} and '{columns}' = \
         (select group_concat(name, ' ') from (select name from pragma_index_info(i.name, 'main') order by seqno))"
    );
    counts_any(connection, count).await
}

/// Returns whether a table has a column whose row in `pragma_table_info` meets `condition`.
async fn has_column(connection: &mut SqliteConnection, table: &str, condition: &str) -> Result<bool, Error> {
    counts_any(connection, format!("select count(*) from pragma_table_info('{table}', 'main') where {condition}")).await
}

/// Returns whether a slow handler fails to insert its receipt after a retry has taken its key over.
///
/// The store's insert produces nulls in that case, and relies on an error to stop the handler's transaction. So the
/// table has to reject nulls. Its definition must also have no `on conflict ignore` or `replace`, and no trigger with
/// `raise(ignore)`, which could turn the error into a success.
async fn rejects_late_receipts(connection: &mut SqliteConnection, receipts: &str) -> Result<bool, Error> {
    let condition = format!(
        "{REJECTS_NULLS} \
         and not exists (select 1 from main.sqlite_schema where tbl_name = '{receipts}' and ( \
             type = 'table' and (sql like '%conflict%ignore%' or sql like '%conflict%replace%') \
             or type = 'trigger' and sql like '%raise%(%ignore%'))"
    );
    has_column(connection, receipts, &condition).await
}

/// Returns whether the records table has the trigger that deletes receipts, and that trigger names the receipts table.
///
/// Renaming the receipts table also rewrites the trigger. The pattern therefore requires the name to end there, so that
/// `keys_receipts_old` does not pass for `keys_receipts`.
async fn has_delete_trigger(connection: &mut SqliteConnection, table: &str, receipts: &str) -> Result<bool, Error> {
    let count = format!(
        "select count(*) from main.sqlite_schema where type = 'trigger' and name = '{table}_removed' \
         and tbl_name = '{table}' and lower(sql) glob '*{receipts}[^a-z0-9_]*'"
    );
    counts_any(connection, count).await
}

/// Returns a number that makes the name of a new index unique. A renamed table may still have the original index, or
/// that of an earlier repair. SQLite raises `schema_version` with each change of the schema.
async fn index_name_suffix(connection: &mut SqliteConnection) -> Result<i64, Error> {
    fetch_number(connection, "pragma schema_version").await
}
