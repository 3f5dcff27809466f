//! Creates the table, and checks an existing one.

use std::{slice, sync::Arc};

use sqlx::{AssertSqlSafe, Connection, PgConnection, Row};
use tokio::time::timeout;

use super::{
    function::{Function, Usable},
    protocol::{Value, execute},
    records::{batch_settings, parameters},
    session::{Resolved, Table},
    statements::{Statements, TAG},
};
use crate::store::{
    StoreError,
    sql::{
        FORMAT, is_forbidden,
        receipts::Receipts,
        server::{MAINTENANCE_TIMEOUT, MARK, check_format, failed_trial, trial_writes},
    },
};

/// An advisory lock, so that only one instance migrates at a time.
pub(super) const LOCK: i64 = 0x746f_7765_7269_6465;

/// Lists the privileges that the role lacks, because PostgreSQL's own error does not name them.
const MISSING_RIGHTS: &str = r"
select string_agg(needed, ', ') from unnest(array['SELECT', 'INSERT', 'UPDATE', 'DELETE']) needed
where not has_table_privilege($1::text, needed)";

impl Table {
    /// Returns the statements that create the table. They are safe to run repeatedly.
    ///
    /// The primary key compares bytes (collation "C"), regardless of the database's collation. The fill factor leaves
    /// room for responses in each page, and a completion that finds room there needs no new index entries. With a lower
    /// fill factor, more completions would find room under load, but the table would be larger and no faster.
    ///
    /// There are no check constraints, because PostgreSQL prepares them again for each statement. A single constraint
    /// costs a tenth of the time of a claim, and a fifth of the time of a completion.
    pub(super) fn ddl(&self) -> String {
        let schema = self.create_schema().unwrap_or_default();
        format!("{schema}{}", self.create_table())
    }

    fn create_schema(&self) -> Option<String> {
        self.schema.as_ref().map(|schema| format!("create schema if not exists \"{schema}\";\n"))
    }

    fn create_table(&self) -> String {
        let name = self.name();
        let table = &self.table;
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
comment on table {name} is '{MARK}{FORMAT}';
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

    /// Creates the table and these functions, one caller at a time. A table that has a newer format or belongs to
    /// another application is not changed.
    pub(super) async fn migrate(&self, functions: &[Function]) -> Result<(), StoreError> {
        let mut session = self.connections.acquire().await.map_err(|error| self.failed(error))?;
        let (created, usable) = self.create(session.start()?, functions).await?;
        session.succeed();
        created.set_functions(&usable);
        // Another call may have been faster.
        match self.dialect.resolved.get() {
            Some(resolved) => resolved.set_functions(&usable),
            None => drop(self.dialect.resolved.set(Arc::new(created))),
        }
        Ok(())
    }

    async fn create(
        &self,
        connection: &mut PgConnection,
        functions: &[Function],
    ) -> Result<(Resolved, Usable), StoreError> {
        let failed = |error| self.failed(error);
        // At read committed, each statement sees what others have created while this transaction waited for the lock.
        // The database's default level might hide that.
        let begin = "begin isolation level read committed";
        let mut transaction = connection.begin_with(begin).await.map_err(failed)?;
        let lock = format!("select pg_advisory_xact_lock({LOCK})");
        sqlx::raw_sql(AssertSqlSafe(lock)).execute(&mut *transaction).await.map_err(failed)?;
        let resolved = match self.find(&mut transaction).await? {
            Some(resolved) => resolved,
            None => {
                // Checked first, because even a schema's owner may lack the privilege to create schemas, and PostgreSQL
                // then rejects `if not exists` too.
                if let Some(create) = self.create_schema() {
                    let missing = "select 1 where not exists (select from pg_namespace where nspname = $1)";
                    let missing = sqlx::query(missing).bind(&self.schema).persistent(false);
                    if missing.fetch_optional(&mut *transaction).await.map_err(failed)?.is_some() {
                        sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut *transaction).await.map_err(failed)?;
                    }
                }
                let create = AssertSqlSafe(self.create_table());
                sqlx::raw_sql(create).execute(&mut *transaction).await.map_err(failed)?;
                self.find(&mut transaction).await?.ok_or_else(|| self.missing(None))?
            }
        };
        for &function in functions {
            function.create(&mut transaction, &resolved.name).await.map_err(failed)?;
        }
        let usable = Usable::find(&mut transaction, &resolved.name).await.map_err(failed)?;
        transaction.commit().await.map_err(failed)?;
        Ok((resolved, usable))
    }

    /// Checks that the table exists and has this format.
    pub(super) async fn look_up(&self) -> Result<Arc<Resolved>, StoreError> {
        let mut session = self.connections.acquire().await.map_err(|error| self.failed_to_acquire(error))?;
        let found = timeout(MAINTENANCE_TIMEOUT, self.find(session.start()?)).await.map_err(|_| session.time_out())?;
        session.succeed();
        found?.map(Arc::new).ok_or_else(|| self.missing(None))
    }

    /// Checks the table, and that each kind of write works.
    pub(super) async fn check(&self) -> Result<(), StoreError> {
        let _ = self.dialect.resolved.set(self.look_up().await?);
        self.resolve().await?.receipts.doubt();
        self.check_structure().await?;
        let mut session = self.acquire().await?;
        timeout(MAINTENANCE_TIMEOUT, self.try_writes(session.start()?)).await.map_err(|_| session.time_out())??;
        session.succeed();
        Ok(())
    }

    async fn try_writes(&self, connection: &mut PgConnection) -> Result<(), StoreError> {
        let name = self.name();
        let statements = self.statements();
        let failed = |error| self.failed(error);
        let mut transaction = connection.begin_with("begin isolation level read committed").await.map_err(failed)?;
        let lacking = sqlx::query_scalar(MISSING_RIGHTS).bind(&name).persistent(false);
        let lacking: Option<String> = lacking.fetch_one(&mut *transaction).await.map_err(failed)?;
        let refused = |verb, error| match &lacking {
            Some(rights) if is_forbidden(&error) => failed_trial(&name, verb, format_args!("its role lacks {rights}")),
            _ => failed_trial(&name, verb, error),
        };
        for ((verb, call), statement) in
            trial_writes().into_iter().zip([&statements.claim, &statements.renew, &statements.complete])
        {
            let mut values = parameters(slice::from_ref(&call));
            values.push(batch_settings(0));
            let rows = execute(&mut transaction, self.dialect.protocol, statement, &values).await;
            if rows.map_err(|error| refused(verb, error))?.is_empty() {
                return Err(failed_trial(&name, verb, "a row-level security policy or a trigger hides the row"));
            }
        }
        let no_rows = [Value::Integers(vec![Some(0)]), Value::Integers(vec![Some(0)])];
        execute(&mut transaction, self.dialect.protocol, &statements.purge, &no_rows)
            .await
            .map_err(|error| refused("purge", error))?;
        transaction.rollback().await.map_err(failed)
    }

    /// Looks up the table, and rejects a table with another format. A table that was copied or restored without its
    /// comment is recognized by its columns.
    async fn find(&self, connection: &mut PgConnection) -> Result<Option<Resolved>, StoreError> {
        let name = self.name();
        let find = format!(
            "{TAG} select n.nspname::text, current_setting('role'), obj_description(c.oid, 'pg_class'), \
                 (select string_agg(attname, ' ' order by attname) from pg_attribute \
                  where attrelid = c.oid and attnum > 0 and not attisdropped) \
             from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid = to_regclass('{}')",
            name.replace('\'', "''")
        );
        let found = sqlx::raw_sql(AssertSqlSafe(find)).fetch_optional(&mut *connection).await;
        let Some(row) = found.map_err(|error| self.failed(error))? else { return Ok(None) };
        let text = |at: usize| row.try_get::<Option<String>, _>(at).map_err(|error| self.failed(error));
        check_format(&name, text(2)?.as_deref(), text(3)?.as_deref())?;
        // Both names may contain any character.
        let name = format!("\"{}\".\"{}\"", text(0)?.unwrap_or_default().replace('"', "\"\""), self.table);
        // The role that the session has switched to, or `none`.
        let role = text(1)?.unwrap_or_default();
        let usable = Usable::find(connection, &name).await.map_err(|error| self.failed(error))?;
        Ok(Some(Resolved {
            statements: Statements::new(&name, &role),
            has_complete_function: usable.complete.into(),
            has_receipt_function: usable.receipt.into(),
            has_role_functions: usable.roles.into(),
            name,
            receipts: Receipts::default(),
            is_serializable: false.into(),
        }))
    }
}

/// The percentage of a page that inserts fill.
const FILL_FACTOR: u32 = 70;
