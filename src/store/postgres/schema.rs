//! Defines the store's two tables, creates the first one, and looks it up.
//!
//! * The *records* table has one row for each idempotency key: which request owns the key, and later its response. The
//!   comments in its SQL describe the columns.
//! * The optional *receipts* table has one row for each transaction that a request has committed with
//!   `Attempt::commit`, so that a retry does not repeat it. [`repair`](super::repair) creates it.
//!
//! Before its first statement, a store has to *resolve* the records table: find its schema, and build the statements
//! for that name. Both `Table::migrate` and `Table::look_up` do that. They reject a table that has a newer format, or
//! belongs to another application.
//!
//! The format's number is in the table's comment. If you change the columns, see `FORMAT` and `COLUMNS` in
//! `sql::format`.

use std::sync::Arc;

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};
use tokio::time::timeout;

use super::{
    dialect::{Resolved, Table},
    function::{Function, UsableFunctions},
    statements::{TAG, quoted},
};
use crate::store::{
    StoreError,
    sql::{
        FORMAT,
        server::{COMMENT_PREFIX, MAINTENANCE_TIMEOUT, check_format},
    },
};

/// The key of the advisory lock that lets only one instance migrate at a time. It spells `toweride` in ASCII.
pub(super) const MIGRATION_LOCK: i64 = 0x746f_7765_7269_6465;

/// The percentage of a page that inserts fill.
///
/// A record grows when its response is stored. If the new row version fits into the same page, the update needs no new
/// index entries. With a lower fill factor, more updates would find room under load, but the table would be larger and
/// no faster.
const FILL_FACTOR: u32 = 70;

/// The records table as a migration has left it.
struct Migrated {
    resolved: Resolved,
    functions: UsableFunctions,
}

impl Table {
    /// Returns the SQL that creates the records table, and its schema if the store has one. It is safe to run
    /// repeatedly.
    pub(super) fn ddl(&self) -> String {
        let create_schema = self.create_schema_sql().unwrap_or_default();
        format!("{create_schema}{}", self.create_records_sql())
    }

    /// Returns the SQL that creates the receipts table, and the index that its foreign key needs.
    pub(super) fn receipts_ddl(&self) -> String {
        let records = self.name();
        let table = &self.unqualified_name;
        let create_receipts = self.create_receipts_sql();
        format!(
            "create unique index if not exists \"{table}_token\" on {records} (scope, idempotency_key, token);\n\
             {create_receipts}"
        )
    }

    fn create_schema_sql(&self) -> Option<String> {
        let schema = self.schema.as_ref()?;
        Some(format!("create schema if not exists \"{schema}\";\n"))
    }

    /// Returns the SQL that creates the records table with its index and its comments.
    ///
    /// The primary key compares bytes (collation "C"), regardless of the database's collation. There are no check
    /// constraints, because PostgreSQL prepares them again for each statement. A single constraint costs a tenth of the
    /// time of inserting a record, and a fifth of the time of storing its response.
    fn create_records_sql(&self) -> String {
        let name = self.name();
        let table = &self.unqualified_name;
        format!(
            r#"create table if not exists {name} (
    scope text collate "C" not null,
    idempotency_key text collate "C" not null,
    status text not null,
    attempt int4 not null,
    token uuid not null,
    request_hash bytea not null,
    response_status int2,
    response_body bytea,
    created_at timestamptz not null default clock_timestamp(),
    updated_at timestamptz not null default clock_timestamp(),
    lease_until timestamptz not null,
    expires_at timestamptz not null,
    purge_at timestamptz not null,
    primary key (scope, idempotency_key)
) with (fillfactor = {FILL_FACTOR});
create index if not exists "{table}_purge_at" on {name} (purge_at);
comment on table {name} is '{COMMENT_PREFIX}{FORMAT}';
comment on column {name}.scope is 'the tenant, account or user of the key; empty without a scope';
comment on column {name}.status is 'STARTED until the response is stored, then COMPLETED';
comment on column {name}.attempt is '1, and one more for each run after an interrupted one';
comment on column {name}.token is 'the run that owns the record';
comment on column {name}.request_hash is 'tells whether a retry is the same request';
comment on column {name}.response_body is 'the whole response, encoded by tower-idempotency; before that, the steps done so far';
comment on column {name}.lease_until is 'if this is past and the status is STARTED, the run was interrupted';
comment on column {name}.expires_at is 'from this time on, the key counts as new';
comment on column {name}.purge_at is 'never later than expires_at; the purge finds expired records by this column';
"#
        )
    }

    /// Returns the SQL that creates the receipts table. [`receipts`](super::receipts) explains its foreign key.
    pub(super) fn create_receipts_sql(&self) -> String {
        let records = self.name();
        let receipts = self.receipts_name();
        format!(
            r#"create table if not exists {receipts} (
    scope text collate "C" not null,
    idempotency_key text collate "C" not null,
    created_at timestamptz not null,
    token uuid not null,
    name_hash bytea not null,
    receipt bytea not null,
    primary key (scope, idempotency_key, created_at, name_hash),
    foreign key (scope, idempotency_key, token) references {records} (scope, idempotency_key, token)
        on update cascade on delete cascade
);
"#
        )
    }

    /// Creates the records table and these optional server-side functions, and makes the store use them.
    pub(super) async fn migrate(&self, functions: &[Function]) -> Result<(), StoreError> {
        let mut session = self.connections.acquire().await.map_err(|error| self.to_store_error(error))?;
        let migrated = self.create_under_lock(session.start()?, functions).await?;
        session.mark_idle();

        // `resolved` was read before the functions were created.
        migrated.resolved.set_functions(&migrated.functions);
        if let Some(earlier) = self.dialect.resolved.get() {
            // Another call has looked the table up before, when it may have lacked the functions.
            earlier.set_functions(&migrated.functions);
        } else {
            // This fails only if a concurrent call is resolving the table, or has just done so.
            let _ = self.dialect.resolved.set(Arc::new(migrated.resolved));
        }
        Ok(())
    }

    /// Creates what is missing of the records table and these functions, in one transaction that excludes other
    /// migrations.
    async fn create_under_lock(
        &self,
        connection: &mut PgConnection,
        functions: &[Function],
    ) -> Result<Migrated, StoreError> {
        let to_store_error = |error| self.to_store_error(error);

        // At read committed, each statement sees what others have created while this transaction waited for the lock.
        // The database's default level might hide that.
        let mut transaction =
            connection.begin_with("begin isolation level read committed").await.map_err(to_store_error)?;
        let lock = AssertSqlSafe(format!("select pg_advisory_xact_lock({MIGRATION_LOCK})"));
        sqlx::raw_sql(lock).execute(&mut *transaction).await.map_err(to_store_error)?;

        let resolved = match self.describe_table(&mut transaction).await? {
            Some(resolved) => resolved,
            None => {
                self.create_schema_and_table(&mut transaction).await.map_err(to_store_error)?;
                self.describe_table(&mut transaction).await?.ok_or_else(|| self.missing_table_error(None))?
            }
        };

        for function in functions {
            function.create(&mut transaction, &resolved.name).await.map_err(to_store_error)?;
        }
        let functions = UsableFunctions::find(&mut transaction, &resolved.name).await.map_err(to_store_error)?;

        transaction.commit().await.map_err(to_store_error)?;
        Ok(Migrated { resolved, functions })
    }

    async fn create_schema_and_table(&self, connection: &mut PgConnection) -> Result<(), Error> {
        if let Some(create_schema) = self.create_schema_sql() {
            // Even a schema's owner may lack the privilege to create schemas, and PostgreSQL then rejects
            // `if not exists` too. So the statement is sent only if the schema is missing.
            let query = sqlx::query("select 1 where not exists (select from pg_namespace where nspname = $1)");
            let row = query.bind(&self.schema).persistent(false).fetch_optional(&mut *connection).await?;
            let is_missing = row.is_some();
            if is_missing {
                sqlx::raw_sql(AssertSqlSafe(create_schema)).execute(&mut *connection).await?;
            }
        }

        sqlx::raw_sql(AssertSqlSafe(self.create_records_sql())).execute(connection).await?;
        Ok(())
    }

    /// Looks up the records table. Fails if the table is missing or has another format.
    pub(super) async fn look_up(&self) -> Result<Arc<Resolved>, StoreError> {
        let mut session = self.connections.acquire().await.map_err(|error| self.failed_to_acquire(error))?;
        let Ok(found) = timeout(MAINTENANCE_TIMEOUT, self.describe_table(session.start()?)).await else {
            return Err(session.time_out());
        };
        session.mark_idle();

        match found? {
            Some(resolved) => Ok(Arc::new(resolved)),
            None => Err(self.missing_table_error(None)),
        }
    }

    /// Describes the records table, or returns `None` if it does not exist. Fails if the table has another format.
    async fn describe_table(&self, connection: &mut PgConnection) -> Result<Option<Resolved>, StoreError> {
        let to_store_error = |error| self.to_store_error(error);
        let name = self.name();
        let query = AssertSqlSafe(describe_table_query(&name));
        let row = sqlx::raw_sql(query).fetch_optional(&mut *connection).await.map_err(to_store_error)?;
        let Some(row) = row else { return Ok(None) };
        let text = |column: usize| row.try_get::<Option<String>, _>(column).map_err(to_store_error);

        // A table that was copied or restored without its comment is recognized by its columns.
        check_format(&name, text(COMMENT_COLUMN)?.as_deref(), text(COLUMN_NAMES_COLUMN)?.as_deref())?;

        // The schema may come from the search path, so its name may contain any character.
        let schema = text(SCHEMA_COLUMN)?.unwrap_or_default().replace('"', "\"\"");
        let qualified_name = format!("\"{schema}\".\"{}\"", self.unqualified_name);

        // This is the role that the session has switched to, or `none`.
        let role = text(ROLE_COLUMN)?.unwrap_or_default();
        let functions = UsableFunctions::find(connection, &qualified_name).await.map_err(to_store_error)?;
        Ok(Some(Resolved::new(qualified_name, &role, &functions)))
    }
}

/// Returns the query that describes the table with this quoted name. It selects no row if the table does not exist.
fn describe_table_query(name: &str) -> String {
    format!(
        "{TAG} select n.nspname::text, current_setting('role'), obj_description(c.oid, 'pg_class'), \
             (select string_agg(attname, ' ' order by attname) from pg_attribute \
              where attrelid = c.oid and attnum > 0 and not attisdropped) \
         from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid = to_regclass({})",
        quoted(name)
    )
}

// The columns of `describe_table_query`.
const SCHEMA_COLUMN: usize = 0;
const ROLE_COLUMN: usize = 1;
const COMMENT_COLUMN: usize = 2;
const COLUMN_NAMES_COLUMN: usize = 3;
