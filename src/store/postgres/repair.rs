//! Adds missing indexes and constraints to the tables, without blocking writes.
//!
//! Indexes and constraints are recognized by their definition, because their names stay with a table that was renamed.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Row, postgres::PgRow};
use tokio::time::{Instant, sleep, timeout};

use super::{
    pooler::IS_DIRECT,
    schema::LOCK,
    session::{Session, Table},
    statements::{TAG, quoted, receipts_of},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        repair::{
            Flaw,
            pauses::{OPTIONAL_TIMEOUT, pause, skipped},
        },
        server::MAINTENANCE_TIMEOUT,
    },
};

const KEY: &str = "scope, idempotency_key";
const TOKEN: &str = "scope, idempotency_key, token";
const RECEIPT: &str = "scope, idempotency_key, created_at, name_hash";

/// Whether the foreign key `c` has other columns, does not cascade, is not enforced, or has a disabled trigger, also in
/// a partition. Only PostgreSQL 18 and newer have `conenforced`.
const IS_NO_FENCE: &str = r"
confupdtype <> 'c' or confdeltype <> 'c' or to_jsonb(c) @> jsonb_build_object('conenforced', false)
or 3 <> (
    select count(*) from unnest(conkey, confkey) k (own, other)
    join pg_attribute a on a.attrelid = conrelid and a.attnum = own
    join pg_attribute b on b.attrelid = confrelid and b.attnum = other
    where a.attname = b.attname and a.attname in ('scope', 'idempotency_key', 'token'))
or exists (
    with recursive family (id) as (select c.oid union select k.oid from pg_constraint k join family on k.conparentid = id)
    select from pg_trigger join family on tgconstraint = id where tgenabled not in ('O', 'A'))";

/// Writes queue behind a lock request, so the request must time out quickly.
const BRIEFLY: &str = "set local lock_timeout = '50ms'";

/// Up to this table size, an index is built under a lock, because a concurrent build waits for all older transactions
/// in the database.
const SMALL_BYTES: u32 = 1 << 20;

/// More changes than a migration ever needs. The limit prevents an ineffective change from being repeated forever.
const MAX_CHANGES: u32 = 16;

/// The next change of a migration.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    /// `None` if the change only affects performance.
    flaw: Option<Flaw>,
    statements: String,
    is_concurrent: bool,
}

impl Table {
    /// Fails if the tables lack something that the store needs.
    pub(super) async fn check_structure(&self) -> Result<(), StoreError> {
        self.next_change(false)
            .await?
            .and_then(|change| change.flaw)
            .map_or(Ok(()), |flaw| Err(flaw.error(&self.name())))
    }

    /// Fails if a receipts table exists. The caller has found that no such table has a foreign key to the records.
    pub(super) async fn check_untied(&self) -> Result<(), StoreError> {
        let records = quoted(&self.name());
        let receipts = quoted(&receipts_of(&self.name()));
        // A migration may have added the foreign key in the meantime.
        let find = format!(
            "select attname::text from pg_attribute where attrelid = to_regclass({receipts}) and attname = 'name_hash' \
             and not exists (select from pg_constraint where conrelid = attrelid and confrelid = to_regclass({records}))"
        );
        self.ask(&find).await?.map_or(Ok(()), |_| Err(Flaw::Untied.error(&self.name())))
    }

    /// Fails if a server crash would empty the receipts table. A migration does not fix that, because it would block
    /// writes while it rewrites the table.
    pub(super) async fn check_receipts_logged(&self) -> Result<(), StoreError> {
        let receipts = quoted(&receipts_of(&self.name()));
        let find = format!(
            "select c.oid::regclass::text from pg_class c join pg_attribute on attrelid = c.oid and attname = 'name_hash' \
             where relpersistence = 'u' and relkind = 'r' and c.oid in ( \
                 select to_regclass({receipts}) union select relid from pg_partition_tree(to_regclass({receipts})))"
        );
        let Some(name) = self.ask(&find).await? else { return Ok(()) };
        Err(StoreError::unavailable(format!(
            "the table {name} is unlogged, so a crash would erase the receipts of committed work; run \
             `alter table {name} set logged`"
        )))
    }

    /// Makes all changes, one instance at a time.
    pub(super) async fn repair(&self, with_receipts: bool) -> Result<(), StoreError> {
        let mut turn = None;
        let outcome = self.make_changes(with_receipts, &mut turn).await;
        if let Some(mut turn) = turn {
            drop(self.send(&mut turn, "rollback").await);
        }
        outcome
    }

    async fn make_changes(&self, with_receipts: bool, turn: &mut Option<Session>) -> Result<(), StoreError> {
        if self.next_change(with_receipts).await?.is_none() {
            return Ok(());
        }
        *turn = self.take_turn().await?;
        let name = self.name();
        let mut first_try = Instant::now();
        let mut changes = 0;
        while let Some(change) = self.next_change(with_receipts).await? {
            let last_try = Instant::now();
            let outcome = if changes < MAX_CHANGES {
                self.make(&change).await
            } else {
                Err(StoreError::unavailable("the change has no effect"))
            };
            match (outcome, change.flaw) {
                (Ok(()), _) => {
                    first_try = Instant::now();
                    changes += 1;
                }
                (Err(error), flaw)
                    if matches!(error.retry(), Retry::RowLocked | Retry::Conflict)
                        && (flaw.is_some() || first_try.elapsed() < OPTIONAL_TIMEOUT) =>
                {
                    pause(&name, first_try, last_try).await?;
                }
                (Err(error), Some(flaw)) => return Err(flaw.unrepaired(&name, error)),
                (Err(_), None) => {
                    skipped(&name, "add the index on purge_at to");
                    break;
                }
            }
        }
        Ok(())
    }

    /// Waits until no other instance is changing the table, and the server is not building an index for an interrupted
    /// migration.
    ///
    /// The lock belongs to an idle transaction, so it also works behind a pooler. The lock is polled, because a
    /// concurrent index build would wait for any statement that is blocked on it. A store that has only one connection
    /// proceeds without the lock.
    async fn take_turn(&self) -> Result<Option<Session>, StoreError> {
        let take = format!(
            "begin isolation level read committed; set local idle_in_transaction_session_timeout = 0; \
             select from (select to_regclass({})::oid) t (id) \
             where pg_try_advisory_xact_lock({LOCK} # coalesce(id::int8, 1)) and not exists ( \
                 select from pg_stat_progress_create_index p join pg_locks l using (pid) \
                 where p.datname = current_database() and l.relation in (id, to_regclass({})))",
            quoted(&self.name()),
            quoted(&receipts_of(&self.name()))
        );
        loop {
            let mut session = self.acquire().await?;
            let rows = self.send(&mut session, &take).await;
            session.keep_open();
            let is_taken = !rows?.is_empty();
            if is_taken && matches!(timeout(Duration::from_secs(5), self.next_change(false)).await, Ok(Ok(_))) {
                return Ok(Some(session));
            }
            self.send(&mut session, "rollback").await?;
            drop(session);
            if is_taken {
                return Ok(None);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn make(&self, change: &Change) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        if !change.is_concurrent {
            let name = self.name();
            let statements = &change.statements;
            // One message is one transaction. The first lock blocks no writes, and autovacuum yields to it.
            let text = format!(
                "set local lock_timeout = '2s'; lock table {name} in share update exclusive mode; {BRIEFLY}; {statements}"
            );
            return self.send(&mut session, &text).await.map(drop);
        }
        // The application's timeouts are not meant for an index build. Behind a pooler, the session must stay
        // unchanged.
        let mut restore = None;
        if !self.send(&mut session, IS_DIRECT).await?.is_empty() {
            let lift = "select format('set statement_timeout = %L; set lock_timeout = %L', \
                current_setting('statement_timeout'), current_setting('lock_timeout')); \
                set statement_timeout = 0; set lock_timeout = 0";
            restore = self.send(&mut session, lift).await?.first().and_then(|row| row.try_get::<String, _>(0).ok());
        }
        let built = self.send(&mut session, &change.statements).await;
        if let Some(restore) = restore {
            drop(self.send(&mut session, &restore).await);
        }
        built.map(drop)
    }

    async fn send(&self, session: &mut Session, text: &str) -> Result<Vec<PgRow>, StoreError> {
        let rows = sqlx::raw_sql(AssertSqlSafe(format!("{TAG} {text}"))).fetch_all(session.start()?).await;
        session.finish(Ok(rows))?.map_err(|error| self.failed(error))
    }

    /// Returns the first column of the first row.
    pub(super) async fn ask(&self, query: &str) -> Result<Option<String>, StoreError> {
        let mut session = self.acquire().await?;
        let rows =
            timeout(MAINTENANCE_TIMEOUT, self.send(&mut session, query)).await.map_err(|_| session.time_out())??;
        rows.first().map_or(Ok(None), |row| row.try_get(0)).map_err(|error| self.failed(error))
    }

    /// Returns the most urgent change. Creates the receipts table only if `with_receipts` is set.
    async fn next_change(&self, with_receipts: bool) -> Result<Option<Change>, StoreError> {
        self.resolve().await?;
        let records = self.name();
        let receipts = receipts_of(&self.name());
        let [records_id, receipts_id] = [&records, &receipts].map(|name| format!("to_regclass({})", quoted(name)));
        let change = |flaw, statements| Ok(Some(Change { flaw: Some(flaw), statements, is_concurrent: false }));
        if let Some(change) = self.index(&records, "key", KEY, Some(Flaw::NoKey)).await? {
            return Ok(Some(change));
        }
        let lacks_default = format!(
            "select attname::text from pg_attribute where attrelid = {records_id} \
             and attname in ('created_at', 'updated_at') and not atthasdef"
        );
        if let Some(column) = self.ask(&lacks_default).await? {
            return change(
                Flaw::NoDefaults,
                format!("alter table {records} alter {column} set default clock_timestamp()"),
            );
        }
        // Another application's table of this name is left alone.
        let is_ours = format!(
            "select exists (select from pg_attribute where attrelid = id and attname = 'name_hash')::text \
             from {receipts_id} id where id is not null"
        );
        let is_ours = self.ask(&is_ours).await?;
        if is_ours.as_deref().map_or(with_receipts, |is_ours| is_ours == "true") {
            if let Some(change) = self.index(&records, "token", TOKEN, Some(Flaw::Untied)).await? {
                return Ok(Some(change));
            }
            if is_ours.is_none() {
                return change(Flaw::Untied, self.create_receipts());
            }
            if let Some(change) = self.index(&receipts, "name", RECEIPT, Some(Flaw::ReceiptsWithoutKey)).await? {
                return Ok(Some(change));
            }
            let drops = format!(
                "select coalesce(string_agg(format('drop constraint %I, ', conname), '') filter (where is_stale), '') \
                 from (select conname, confrelid <> {records_id} or {IS_NO_FENCE} as is_stale \
                     from pg_constraint c where conrelid = {receipts_id} and contype = 'f' and cardinality(conkey) = 3 \
                         and conparentid = 0) c \
                 having bool_or(is_stale) is not false"
            );
            if let Some(drops) = self.ask(&drops).await? {
                // Validation would read all receipts under the lock, and reject those whose record is gone.
                return change(
                    Flaw::Untied,
                    format!(
                        "alter table {receipts} {drops}add foreign key ({TOKEN}) references {records} ({TOKEN}) \
                         on update cascade on delete cascade not valid"
                    ),
                );
            }
        }
        self.index(&records, "purge_at", "purge_at", None).await
    }

    /// Returns the next change that is needed to get an index. The index is unique if its absence is a flaw. An
    /// interrupted build leaves an invalid index, which is dropped first.
    async fn index(
        &self,
        table: &str,
        suffix: &str,
        columns: &str,
        flaw: Option<Flaw>,
    ) -> Result<Option<Change>, StoreError> {
        let unique = if flaw.is_some() { "unique " } else { "" };
        let step = format!(
            "with t as ( \
                 select oid, relnamespace::regnamespace as schema, case when {SMALL_BYTES} < relpages::int8 * 8192 \
                     or {SMALL_BYTES} < (select sum(pg_relation_size(id)) from ( \
                         select relid from pg_partition_tree(c.oid) union select c.oid::regclass) parts (id)) \
                     then 'concurrently ' else '' end as how \
                 from pg_class c where oid = to_regclass({table_name})), \
             found as ( \
                 select indexrelid, indisvalid from pg_index where indrelid = to_regclass({table_name}) and indpred is null \
                     and (indisunique or {is_plain}) and '{columns}' = ( \
                         select string_agg(attname, ', ' order by place) \
                         from unnest(indkey::int2[]) with ordinality k (number, place) \
                         join pg_attribute on attrelid = indrelid and attnum = number where place <= indnkeyatts)) \
             select coalesce( \
                 (select format('drop index %s%s.%I', how, schema, relname) from found join pg_class i on i.oid = indexrelid limit 1), \
                 (select format('create {unique}index %s%I on %s ({columns})', how, name, {table_name}) \
                  from generate_series(0, 999) n, concat('{own}_{suffix}', nullif(n, 0)) name \
                  where not exists (select from pg_class where relnamespace = schema and relname = name) order by n limit 1)) \
             from t where not exists (select from found where indisvalid)",
            table_name = quoted(table),
            is_plain = flaw.is_none(),
            own = self.table,
        );
        let is_concurrent = |text: &str| {
            ["drop index c", "create index c", "create unique index c"]
                .iter()
                .any(|start| text.strip_prefix(start).is_some_and(|rest| rest.starts_with("oncurrently ")))
        };
        Ok(self.ask(&step).await?.map(|statements| Change {
            flaw,
            is_concurrent: is_concurrent(&statements),
            statements,
        }))
    }
}
