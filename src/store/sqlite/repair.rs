//! Finds and restores missing indexes, constraints and triggers.
//!
//! If a table is renamed, its indexes and triggers stay with it and keep their names.

use sqlx::{Error, SqliteConnection};

use super::{
    file::Table,
    schema::{misconfigured, number},
};
use crate::store::sql::repair::Flaw;

impl Table {
    /// Returns what the store needs and the tables lack.
    pub(super) async fn find_flaw(&self, connection: &mut SqliteConnection) -> Result<Option<Flaw>, Error> {
        let table = &self.table;
        let receipts = format!("{}_receipts", self.table);
        if !has_index(connection, table, "scope idempotency_key", true).await? {
            return Ok(Some(Flaw::NoKey));
        }
        let is_ours = format!("select count(*) from pragma_table_info('{receipts}', 'main') where name = 'name_hash'");
        if number(connection, &is_ours).await? == 0 {
            return Ok(None);
        }
        if !has_index(connection, &receipts, "scope idempotency_key created_at name_hash", true).await? {
            return Ok(Some(Flaw::ReceiptsWithoutKey));
        }
        // A superseded run's receipt has nulls. A conflict clause or a trigger could turn that error into a success.
        let is_fenced = format!(
            "select count(*) from pragma_table_info('{receipts}', 'main') where name = 'created_at' and \"notnull\" \
             and not exists (select 1 from main.sqlite_schema where tbl_name = '{receipts}' and ( \
                 type = 'table' and (sql like '%conflict%ignore%' or sql like '%conflict%replace%') \
                 or type = 'trigger' and sql like '%raise%(%ignore%'))"
        );
        if number(connection, &is_fenced).await? == 0 {
            return Ok(Some(Flaw::Unfenced));
        }
        let is_tied = format!(
            "select count(*) from main.sqlite_schema where type = 'trigger' and name = '{table}_removed' \
             and tbl_name = '{table}' and lower(sql) glob '*{receipts}[^a-z0-9_]*'"
        );
        Ok((number(connection, &is_tied).await? == 0).then_some(Flaw::Untied))
    }

    /// Returns the statements that add what is missing, which may be none.
    pub(super) async fn repairs(
        &self,
        connection: &mut SqliteConnection,
        with_receipts: bool,
    ) -> Result<String, Error> {
        let name = self.name();
        let table = &self.table;
        let has_receipts = format!("select count(*) from main.sqlite_schema where name = '{table}_receipts'");
        let is_wanted = with_receipts && number(connection, &has_receipts).await? == 0;
        let mut statements = match self.find_flaw(connection).await? {
            Some(flaw @ (Flaw::NoKey | Flaw::ReceiptsWithoutKey | Flaw::Unfenced)) => {
                if let Some(advice) = self.index_advice(connection, flaw).await? {
                    return Err(misconfigured(advice));
                }
                return Err(misconfigured(format!(
                    "{}, and SQLite cannot add one; rename that table, run the migration, and copy all rows into the new \
                     table before the service starts",
                    flaw.describe(&name)
                )));
            }
            None if !is_wanted => String::new(),
            _ => format!("drop trigger if exists main.\"{table}_removed\"; {}", self.receipts_ddl()),
        };
        if !has_index(connection, table, "purge_at", false).await? {
            let suffix = number(connection, "pragma schema_version").await?;
            statements += &format!("create index main.\"{table}_purge_at{suffix}\" on {name} (purge_at);");
        }
        Ok(statements)
    }

    /// Returns the advice to create a unique index, if that repairs this flaw. It does not repair a table from `create
    /// table … as select`, which has also lost its row IDs and `not null` constraints.
    pub(super) async fn index_advice(
        &self,
        connection: &mut SqliteConnection,
        flaw: Flaw,
    ) -> Result<Option<String>, Error> {
        let (suffix, more_columns, needed_column) = match flaw {
            Flaw::NoKey => ("", "", "name = 'id' and type like 'integer' and pk = 1"),
            Flaw::ReceiptsWithoutKey => ("_receipts", ", created_at, name_hash", "name = 'created_at' and \"notnull\""),
            _ => return Ok(None),
        };
        let table = format!("{}{suffix}", self.table);
        let is_intact = format!("select count(*) from pragma_table_info('{table}', 'main') where {needed_column}");
        if number(connection, &is_intact).await? == 0 {
            return Ok(None);
        }
        // A renamed table may still have the index of an earlier repair.
        let version = number(connection, "pragma schema_version").await?;
        // `Debug` output and JSON logs would escape double quotes, so that the statement could not be pasted.
        Ok(Some(format!(
            "{}; add it with `create unique index [{table}_key{version}] on [{table}] \
             (scope, idempotency_key{more_columns})`, and then run `migrate`",
            flaw.describe(&self.name())
        )))
    }

    /// Fails if the path now leads to a different file than on the first call. Open connections keep writing to the old
    /// file.
    #[cfg(unix)]
    pub(super) fn check_same_file(&self) -> Result<(), Error> {
        use std::{fs, os::unix::fs::MetadataExt};

        let file = fs::metadata(self.path()).ok().map(|file| file.ino());
        if *self.inode.get_or_init(|| file) == file {
            return Ok(());
        }
        Err(misconfigured(format!(
            "the file {} was replaced or removed while the store had it open, so the store's records are not in it; \
             put the original file back before you restart the service",
            self.path().display()
        )))
    }
}

async fn has_index(
    connection: &mut SqliteConnection,
    table: &str,
    columns: &str,
    is_unique: bool,
) -> Result<bool, Error> {
    let count = format!(
        "select count(*) from pragma_index_list('{table}', 'main') i where not i.partial and i.\"unique\" >= {is_unique} \
         and '{columns}' = (select group_concat(name, ' ') from (select name from pragma_index_info(i.name, 'main') order by seqno))"
    );
    Ok(number(connection, &count).await? > 0)
}
