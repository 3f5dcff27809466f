//! The receipts table in SQLite, and the statements that write and read it.
//!
//! A handler books a seat, and the process dies. To let the retry know that the booking has committed, the booking's
//! transaction also inserts a *receipt*: a row with its result, and the hash of the name that the application gave it.
//!
//! Receipts belong to a *record*, the row for one idempotency key in the store's main table. The record's `token`
//! identifies the execution of the handler that owns it. If a retry takes the key over from a slow handler, the token
//! changes, and the slow handler's insert must fail. That insert needs no lock on the record, because its transaction
//! has the write lock of the whole file, and so sees the latest token.
//!
//! In the SQL, `t` is the record, `r` is a receipt, and `m` holds the parameters. They are sent as a JSON array, so
//! `->> 2` is the third value of the `json!` list below the statement. A record has the status `STARTED` until its
//! response is stored.

use std::sync::Arc;

use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Database, Sqlite, sqlite::SqliteRow};

use super::{
    statements::{NOW, TAG, token_hex},
    table::Table,
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        ReceiptStatement, RecordId, SqlSettings, StoreError, Token, diagnosed,
        sql::{
            receipts::{Found, NameHashRange, ReceiptTable, Wanted},
            repair::Flaw,
            rows::{Columns, stored_id},
        },
    },
};

impl Table {
    /// Returns the statements that create the receipts table. A trigger deletes a record's receipts, because any
    /// connection can disable foreign keys.
    ///
    /// `created_at` is that of the record. It tells the receipts of this record from any that an earlier, expired use
    /// of the same key has left behind. [`FIND`] and `repair.rs` look for the trigger by its name.
    pub(super) fn receipts_ddl(&self) -> String {
        let records = self.quoted_name();
        let receipts = self.quoted_receipts_name();
        let table = &self.name;
        format!(
            r#"create table if not exists {receipts} (
    scope text not null,
    idempotency_key text not null,
    created_at integer not null,
    name_hash blob not null,
    receipt blob not null,
    primary key (scope, idempotency_key, created_at, name_hash)
) strict, without rowid;
create trigger if not exists "{table}_removed" after delete on {records} begin
    delete from {receipts} where scope = old.scope and idempotency_key = old.idempotency_key;
end;
"#
        )
    }

    /// Returns the statement that inserts a receipt, which the application's transaction executes.
    ///
    /// If the record no longer has `token`, inserting nothing would not be enough, because the transaction would still
    /// commit. So the left join yields a row of nulls, which the table rejects. The statement fails, and the
    /// transaction is rolled back.
    pub(super) fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> ReceiptStatement {
        let records = self.quoted_name();
        let receipts = self.quoted_receipts_name();
        let sql = format!(
            "{TAG} insert into main.{receipts} (scope, idempotency_key, created_at, name_hash, receipt) \
             select t.scope, t.idempotency_key, t.created_at, unhex(m.p ->> 3), unhex(m.p ->> 4) from (select ? as p) m \
             left join main.{records} t on t.scope = m.p ->> 0 and t.idempotency_key = m.p ->> 1 \
             and t.token = unhex(m.p ->> 2) and t.status = 'STARTED' and t.expires_at > {NOW}"
        );

        let (scope, key) = stored_id(id);
        let parameter = json!([
            scope,                     // 0
            key,                       // 1
            token_hex(token),          // 2
            name_hash,                 // 3
            hex(receipt.as_encoded()), // 4
        ]);

        let settings = SqlSettings { database: Some(Sqlite::NAME), ..SqlSettings::default() };
        ReceiptStatement { settings: Some(settings), ..ReceiptStatement::new(sql, parameter.to_string()) }
    }

    /// Returns whether the receipts table exists.
    pub(super) async fn keeps_receipts(self: &Arc<Self>) -> Result<bool, StoreError> {
        self.receipts.has_table(self.find_receipts()).await
    }

    /// Reads the receipt with this `name_hash`, or all receipts of the record if there is no name.
    pub(super) async fn receipts(self: &Arc<Self>, id: &RecordId, token: Token, name_hash: Option<&str>) -> Found {
        self.receipts.read(self, &self.home, id, token, name_hash).await
    }
}

/// Looks for the receipts table. `$1` is the name of the records table.
///
/// There is no row if the table is missing, or lacks the column `name_hash` and so belongs to someone else. Otherwise
/// the only row is 1 if the trigger that deletes receipts exists, and 0 if not.
const FIND: &str = "select exists (select 1 from main.sqlite_schema where type = 'trigger' and name = $1 || '_removed' \
    and tbl_name = $1) from pragma_table_info($1 || '_receipts', 'main') where name = 'name_hash'";

impl ReceiptTable for Arc<Table> {
    type Row = SqliteRow;

    async fn find_receipts(&self) -> Result<bool, StoreError> {
        let rows = self.read(sqlx::query(FIND).bind(self.name.as_str())).await?;
        let Some(row) = rows.last() else { return Ok(false) };

        let has_trigger = row.number(0)? == Some(1);
        if !has_trigger {
            return Err(StoreError::unavailable(diagnosed(Flaw::ReceiptsUnlinked.advice(&self.quoted_name()))));
        }
        Ok(true)
    }

    async fn read_receipts(&self, wanted: &[Wanted]) -> Result<Vec<SqliteRow>, StoreError> {
        let records = self.quoted_name();
        let receipts = self.quoted_receipts_name();
        // `sql::receipts` reads the three columns by position. `m.key + 1` is the number of the read, starting at 1.
        // The left join gives a record without receipts one row, which shows that the record exists.
        let select = format!(
            "{TAG} select m.key + 1, t.token, r.receipt from json_each($1) m \
             cross join main.{records} t on t.scope = m.value ->> 0 and t.idempotency_key = m.value ->> 1 \
             left join main.{receipts} r on r.scope = t.scope and r.idempotency_key = t.idempotency_key \
             and r.created_at = t.created_at and r.name_hash between unhex(m.value ->> 2) and unhex(m.value ->> 3) \
             where t.status = 'STARTED' and t.expires_at > {NOW}"
        );

        let reads: Value = wanted.iter().map(read_values).collect();
        self.read(sqlx::query(AssertSqlSafe(select)).bind(reads.to_string())).await
    }
}

/// Returns the values of one read, which the statement in `read_receipts` knows as `m.value`.
fn read_values(wanted: &Wanted) -> Value {
    let (scope, key) = stored_id(&wanted.id);
    let NameHashRange { first: first_name, last: last_name } = &wanted.name_hashes;
    json!([
        scope,           // 0
        key,             // 1
        hex(first_name), // 2
        hex(last_name),  // 3
    ])
}
