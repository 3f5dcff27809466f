//! Receipts in SQLite, which are fenced by the file's write lock.
//!
//! Because there is only one writer at a time, a writer always sees the latest fencing token.

use std::sync::Arc;

use serde_json::{Value, json};
use sqlx::{Database, Sqlite, sqlite::SqliteRow};

use super::{
    file::Table,
    statements::{NOW, TAG},
};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{
        ReceiptStatement, RecordId, SqlSettings, StoreError, Token, diagnosed,
        sql::{
            receipts::{Found, ReceiptTable, Wanted},
            repair::Flaw,
            rows::{Columns, identity},
        },
    },
};

/// Finds the receipts table by one of its columns, and returns whether the trigger that deletes its rows exists.
const FIND: &str = "select exists (select 1 from main.sqlite_schema where type = 'trigger' and name = $1 || '_removed' \
    and tbl_name = $1) from pragma_table_info($1 || '_receipts', 'main') where name = 'name_hash'";

impl Table {
    pub(super) async fn keeps_receipts(self: &Arc<Self>) -> Result<bool, StoreError> {
        self.receipts.has_table(self.find_receipts()).await
    }

    /// Returns the statement that inserts a receipt. If the run does not own the record, the row has nulls, which the
    /// table rejects.
    pub(super) fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> ReceiptStatement {
        let records = self.name();
        let receipts = self.receipts_name();
        let (scope, key) = identity(id);
        let sql = format!(
            "{TAG} insert into main.{receipts} (scope, idempotency_key, created_at, name_hash, receipt) \
             select t.scope, t.idempotency_key, t.created_at, unhex(m.p ->> 3), unhex(m.p ->> 4) from (select ? as p) m \
             left join main.{records} t on t.scope = m.p ->> 0 and t.idempotency_key = m.p ->> 1 \
             and t.token = unhex(m.p ->> 2) and t.status = 'STARTED' and t.expires_at > {NOW}"
        );
        let parameter = json!([scope, key, hex(token.as_uuid().as_bytes()), name_hash, hex(receipt.as_encoded())]);
        let settings = SqlSettings { database: Some(Sqlite::NAME), ..SqlSettings::default() };
        ReceiptStatement { settings: Some(settings), ..ReceiptStatement::new(sql, parameter.to_string()) }
    }

    pub(super) async fn receipts(self: &Arc<Self>, id: &RecordId, token: Token, name_hash: Option<&str>) -> Found {
        self.receipts.read(self, &self.home, id, token, name_hash).await
    }

    pub(super) fn receipts_name(&self) -> String {
        format!("\"{}_receipts\"", self.table)
    }

    /// Returns the DDL for receipts. A trigger deletes a record's receipts, because any connection can disable foreign
    /// keys.
    pub(super) fn receipts_ddl(&self) -> String {
        let records = self.name();
        let receipts = self.receipts_name();
        let table = &self.table;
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
}

impl ReceiptTable for Arc<Table> {
    type Row = SqliteRow;

    async fn find_receipts(&self) -> Result<bool, StoreError> {
        let Some(row) = self.read(&FIND.into(), &[&self.table], None).await?.pop() else { return Ok(false) };
        if row.number(0)? == Some(1) {
            Ok(true)
        } else {
            Err(StoreError::unavailable(diagnosed(Flaw::Untied.advice(&self.name()))))
        }
    }

    async fn read_receipts(&self, wanted: &[Wanted]) -> Result<Vec<SqliteRow>, StoreError> {
        let select = format!(
            "{TAG} select m.key + 1, t.token, r.receipt from json_each($1) m \
             cross join main.{} t on t.scope = m.value ->> 0 and t.idempotency_key = m.value ->> 1 \
             left join main.{} r on r.scope = t.scope and r.idempotency_key = t.idempotency_key \
             and r.created_at = t.created_at and r.name_hash between unhex(m.value ->> 2) and unhex(m.value ->> 3) \
             where t.status = 'STARTED' and t.expires_at > {NOW}",
            self.name(),
            self.receipts_name()
        );
        let calls = wanted.iter().map(|Wanted { id, names: [first, last], .. }| {
            let (scope, key) = identity(id);
            json!([scope, key, hex(first), hex(last)])
        });
        self.read(&select.into(), &[&calls.collect::<Value>().to_string()], None).await
    }
}
