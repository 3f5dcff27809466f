//! Finds out from the server's catalog what the store's tables lack, and returns the SQL that would add it.
//!
//! [`repair`](super) runs that SQL, whereas `PostgresStore::check` only reports the flaw. There are two tables. The
//! *records* table has one row for each idempotency key, with the *token* of the request that owns the key. The
//! optional *receipts* table has one row for each transaction that such a request has committed.
//!
//! `next_change` returns the first of these that is missing:
//!
//! | what | without it |
//! | --- | --- |
//! | [`RECORD_KEY`] | inserts fail, because their `on conflict` needs this index |
//! | the defaults of `created_at` and `updated_at` | inserts fail |
//! | [`TOKEN_KEY`], if receipts are used | the foreign key has nothing to refer to |
//! | the receipts table, with [`RECEIPT_KEY`] | a transaction could commit twice |
//! | the foreign key from receipts to records | a request could commit after a retry has taken its key over |
//! | [`PURGE_INDEX`] | deleting expired records is slow |
//!
//! Indexes and constraints are recognized by their definition, because their names stay with a table that was renamed.

use super::MissingReceipts;
use crate::store::{
    StoreError,
    postgres::{dialect::Table, statements::quoted},
    sql::repair::Flaw,
};

/// Up to this table size, an index is built under a lock, because a concurrent build waits for all older transactions
/// in the database.
const SMALL_TABLE_BYTES: u32 = 1 << 20;

/// One change that the tables need.
#[derive(Debug)]
pub(super) struct Change {
    /// What is wrong without the change, or `None` if the change only affects performance.
    pub(super) flaw: Option<Flaw>,
    pub(super) sql: String,
    pub(super) locking: Locking,
}

/// How a change keeps out of the way of the store's writes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Locking {
    /// The change runs in a transaction, and blocks writes for a moment.
    Brief,
    /// The change builds or drops an index `concurrently`, which is impossible within a transaction.
    Concurrent,
}

/// An index that one of the tables needs.
struct Index {
    /// The end of the name of a new index, which starts with the name of the records table.
    suffix: &'static str,
    columns: &'static str,
    /// What is wrong without the index. If that is anything more than performance, the index has to be unique.
    flaw: Option<Flaw>,
}

/// The index of the records table that lets only one of several concurrent requests insert the record of a key.
const RECORD_KEY: Index = Index { suffix: "key", columns: "scope, idempotency_key", flaw: Some(Flaw::NoKey) };

/// The index of the records table that the foreign key of the receipts refers to.
const TOKEN_KEY: Index =
    Index { suffix: "token", columns: "scope, idempotency_key, token", flaw: Some(Flaw::ReceiptsUnlinked) };

/// The index of the receipts table that lets each receipt commit only once.
const RECEIPT_KEY: Index = Index {
    suffix: "name",
    columns: "scope, idempotency_key, created_at, name_hash",
    flaw: Some(Flaw::ReceiptsWithoutKey),
};

/// The index of the records table by which the purge finds expired records.
const PURGE_INDEX: Index = Index { suffix: "purge_at", columns: "purge_at", flaw: None };

/// What the database has under the name of the receipts table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReceiptsTable {
    Missing,
    Present,
    /// A table of another application, which is left alone.
    Unrelated,
}

/// A condition that is true if the foreign key `c`, a row of `pg_constraint`, cannot be relied on. Its parts test
/// whether:
///
/// * Updates or deletes do not cascade (`'c'`).
/// * The key is not enforced. `conenforced` is read through JSON, because only PostgreSQL 18 and newer have that
///   column.
/// * The key does not link exactly the three expected columns to their namesakes.
/// * One of the triggers that implement the key does not fire in ordinary sessions (`'O'` and `'A'` do). `family` adds
///   the copies of the key on partitions.
const IS_INEFFECTIVE: &str = r"
confupdtype <> 'c' or confdeltype <> 'c' or to_jsonb(c) @> jsonb_build_object('conenforced', false)
or 3 <> (
    select count(*) from unnest(conkey, confkey) k (own, other)
    join pg_attribute a on a.attrelid = conrelid and a.attnum = own
    join pg_attribute b on b.attrelid = confrelid and b.attnum = other
    where a.attname = b.attname and a.attname in ('scope', 'idempotency_key', 'token'))
or exists (
    with recursive family (id) as (select c.oid union select k.oid from pg_constraint k join family on k.conparentid = id)
    select from pg_trigger join family on tgconstraint = id where tgenabled not in ('O', 'A'))";

impl Table {
    /// Fails if the tables lack something that the store needs for correctness.
    pub(in crate::store::postgres) async fn check_structure(&self) -> Result<(), StoreError> {
        let change = self.next_change(MissingReceipts::Ignore).await?;
        match change.and_then(|change| change.flaw) {
            Some(flaw) => Err(flaw.error(&self.name())),
            None => Ok(()),
        }
    }

    /// Fails if a receipts table exists without a foreign key to the records table.
    pub(in crate::store::postgres) async fn check_no_unlinked_receipts(&self) -> Result<(), StoreError> {
        let records = quoted(&self.name());
        let receipts = quoted(&self.receipts_name());

        // The caller has found no foreign key, but a migration may have added one in the meantime.
        let find_unlinked = format!(
            "select attname::text from pg_attribute where attrelid = to_regclass({receipts}) and attname = 'name_hash' \
             and not exists (select from pg_constraint \
                 where conrelid = attrelid and confrelid = to_regclass({records}))"
        );
        if self.query_text(&find_unlinked).await?.is_some() {
            return Err(Flaw::ReceiptsUnlinked.error(&self.name()));
        }
        Ok(())
    }

    /// Returns the most urgent change, or `None` if the tables lack nothing.
    pub(super) async fn next_change(&self, missing_receipts: MissingReceipts) -> Result<Option<Change>, StoreError> {
        // From here on, the table's name includes its schema.
        self.resolve().await?;

        if let Some(change) = self.index_change(&self.name(), &RECORD_KEY).await? {
            return Ok(Some(change));
        }
        if let Some(change) = self.defaults_change().await? {
            return Ok(Some(change));
        }
        if let Some(change) = self.receipts_change(missing_receipts).await? {
            return Ok(Some(change));
        }
        self.index_change(&self.name(), &PURGE_INDEX).await
    }

    /// Returns the change that gives `created_at` or `updated_at` back its default. The store's inserts omit both
    /// columns.
    async fn defaults_change(&self) -> Result<Option<Change>, StoreError> {
        let records = self.name();
        let records_oid = oid_of(&records);
        let find_column = format!(
            "select attname::text from pg_attribute where attrelid = {records_oid} \
             and attname in ('created_at', 'updated_at') and not atthasdef"
        );
        let Some(column) = self.query_text(&find_column).await? else {
            return Ok(None);
        };

        let sql = format!("alter table {records} alter {column} set default clock_timestamp()");
        Ok(Some(Change { flaw: Some(Flaw::NoDefaults), sql, locking: Locking::Brief }))
    }

    /// Returns the next change that the receipts table needs, including the index that its foreign key refers to.
    async fn receipts_change(&self, missing_receipts: MissingReceipts) -> Result<Option<Change>, StoreError> {
        let receipts_table = self.identify_receipts_table().await?;
        let needs_receipts = match receipts_table {
            ReceiptsTable::Missing => missing_receipts == MissingReceipts::Create,
            ReceiptsTable::Present => true,
            ReceiptsTable::Unrelated => false,
        };
        if !needs_receipts {
            return Ok(None);
        }

        if let Some(change) = self.index_change(&self.name(), &TOKEN_KEY).await? {
            return Ok(Some(change));
        }
        if receipts_table == ReceiptsTable::Missing {
            let sql = self.create_receipts_sql();
            return Ok(Some(Change { flaw: Some(Flaw::ReceiptsUnlinked), sql, locking: Locking::Brief }));
        }
        if let Some(change) = self.index_change(&self.receipts_name(), &RECEIPT_KEY).await? {
            return Ok(Some(change));
        }
        self.foreign_key_change().await
    }

    /// Tells the store's receipts table from an unrelated one by its column `name_hash`.
    async fn identify_receipts_table(&self) -> Result<ReceiptsTable, StoreError> {
        let receipts_oid = oid_of(&self.receipts_name());
        let has_name_hash = format!(
            "select exists (select from pg_attribute where attrelid = id and attname = 'name_hash')::text \
             from {receipts_oid} id where id is not null"
        );
        Ok(match self.query_text(&has_name_hash).await?.as_deref() {
            None => ReceiptsTable::Missing,
            Some("true") => ReceiptsTable::Present,
            Some(_) => ReceiptsTable::Unrelated,
        })
    }

    /// Returns the change that links the receipts to the records, and drops each foreign key that is stale because it
    /// refers to another table or is ineffective.
    async fn foreign_key_change(&self) -> Result<Option<Change>, StoreError> {
        let records = self.name();
        let receipts = self.receipts_name();
        let records_oid = oid_of(&records);
        let receipts_oid = oid_of(&receipts);

        // This selects a `drop constraint` clause for each stale key, or an empty text if the table has no foreign key.
        // It selects no row if the table has only working keys.
        let find_stale_keys = format!(
            "select coalesce(string_agg(format('drop constraint %I, ', conname), '') filter (where is_stale), '') \
             from (select conname, confrelid <> {records_oid} or {IS_INEFFECTIVE} as is_stale \
                 from pg_constraint c where conrelid = {receipts_oid} and contype = 'f' and cardinality(conkey) = 3 \
                     and conparentid = 0) c \
             having bool_or(is_stale) is not false"
        );
        let Some(drop_clauses) = self.query_text(&find_stale_keys).await? else {
            return Ok(None);
        };

        // The key is `not valid`, because validation would read all receipts under the lock, and reject those whose
        // record is gone.
        let columns = TOKEN_KEY.columns;
        let sql = format!(
            "alter table {receipts} {drop_clauses}add foreign key ({columns}) references {records} ({columns}) \
             on update cascade on delete cascade not valid"
        );
        Ok(Some(Change { flaw: Some(Flaw::ReceiptsUnlinked), sql, locking: Locking::Brief }))
    }

    /// Returns the next change that is needed to give a table this index. An interrupted build leaves an invalid index,
    /// which is dropped first.
    async fn index_change(&self, table: &str, index: &Index) -> Result<Option<Change>, StoreError> {
        let Some(sql) = self.query_text(&index.change_query(table, &self.unqualified_name)).await? else {
            return Ok(None);
        };

        // The query has chosen by the table's size whether the statement is concurrent. These beginnings have to match
        // the `format` calls in `Index::change_query`.
        let concurrent_starts =
            ["drop index concurrently ", "create index concurrently ", "create unique index concurrently "];
        let is_concurrent = concurrent_starts.iter().any(|start| sql.starts_with(start));
        let locking = if is_concurrent { Locking::Concurrent } else { Locking::Brief };
        Ok(Some(Change { flaw: index.flaw, sql, locking }))
    }
}

impl Index {
    /// Returns a query for the statement that `table` needs next to get this index. The query selects no row if a valid
    /// index exists. The name of a new index starts with `name_prefix`.
    fn change_query(&self, table: &str, name_prefix: &str) -> String {
        let Self { suffix, columns, flaw } = self;
        let table = quoted(table);
        let may_be_non_unique = flaw.is_none();
        let unique = if may_be_non_unique { "" } else { "unique " };

        // This becomes `t`. Its column `how` makes the statement concurrent if the table is large, either by its
        // statistics (`relpages`, in pages of 8192 bytes) or by the actual size of all its partitions.
        let table_facts = format!(
            "select oid, relnamespace::regnamespace as schema, case when {SMALL_TABLE_BYTES} < relpages::int8 * 8192 \
                 or {SMALL_TABLE_BYTES} < (select sum(pg_relation_size(id)) from ( \
                     select relid from pg_partition_tree(c.oid) union select c.oid::regclass) parts (id)) \
                 then 'concurrently ' else '' end as how \
             from pg_class c where oid = to_regclass({table})"
        );

        // This becomes `found`. An index matches if it covers all rows, and has exactly these key columns in this
        // order.
        let matching_indexes = format!(
            "select indexrelid, indisvalid from pg_index where indrelid = to_regclass({table}) and indpred is null \
                 and (indisunique or {may_be_non_unique}) and '{columns}' = ( \
                     select string_agg(attname, ', ' order by place) \
                     from unnest(indkey::int2[]) with ordinality k (number, place) \
                     join pg_attribute on attrelid = indrelid and attnum = number where place <= indnkeyatts)"
        );

        // This is used only if no matching index is valid, so whatever was found is left over from an interrupted
        // build.
        let drop_invalid = "select format('drop index %s%s.%I', how, schema, relname) \
            from found join pg_class i on i.oid = indexrelid limit 1";

        // A renamed table may still have an index with the usual name, so the name gets the first number that is free.
        let create = format!(
            "select format('create {unique}index %s%I on %s ({columns})', how, name, {table}) \
             from generate_series(0, 999) n, concat('{name_prefix}_{suffix}', nullif(n, 0)) name \
             where not exists (select from pg_class where relnamespace = schema and relname = name) order by n limit 1"
        );

        format!(
            "with t as ( {table_facts}), found as ( {matching_indexes}) \
             select coalesce( ({drop_invalid}), ({create})) \
             from t where not exists (select from found where indisvalid)"
        )
    }
}

/// Returns a SQL expression for the OID of a table, which is null if the table does not exist.
fn oid_of(table: &str) -> String {
    format!("to_regclass({})", quoted(table))
}
