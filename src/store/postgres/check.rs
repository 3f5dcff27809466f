//! The checks with which `PostgresStore::check` finds a wrong configuration at startup, before a request does.
//!
//! * `Table::check` tests the table's format and indexes. It then sends the writes of a request for a made-up key, and
//!   rolls them back. That reveals missing privileges, and triggers or policies that get in the way.
//! * The other checks protect *receipts*. A receipt is a row that commits together with the application's writes, and
//!   tells a retry not to repeat them. It belongs to a *record*, the row of an idempotency key, through a foreign key.
//!
//! No check changes the database. The check for a connection pooler is in [`pooler`](super::pooler).

use std::slice;

use sqlx::{Connection, Error, PgConnection, postgres::PgRow};
use tokio::time::timeout;

use super::{
    claims::insert_or_read_parameters,
    dialect::Table,
    fenced_writes::{complete_parameters, release_parameters, renew_parameters},
    protocol::execute,
    purge::{FROM_START, purge_parameters},
    receipts::NO_FOREIGN_KEYS,
    session::NO_LOCK_TIMEOUT,
    statements::quoted,
};
use crate::store::{
    StoreError,
    batch::{Call, Kind},
    diagnosed,
    sql::{
        is_forbidden,
        server::{Claims, MAINTENANCE_TIMEOUT, failed_trial, trial_writes},
    },
};

/// Lists the privileges that the role lacks on the table `$1`, because PostgreSQL's own error does not name them.
const MISSING_PRIVILEGES: &str = r"
select string_agg(needed, ', ') from unnest(array['SELECT', 'INSERT', 'UPDATE', 'DELETE']) needed
where not has_table_privilege($1::text, needed)";

const FIND_CITUS: &str = "select extname::text from pg_extension where extname = 'citus'";

/// The warning for a database that uses Citus, an extension that spreads tables over several servers.
///
/// If a transaction has written to only one worker, Citus commits on that worker first, and then on the coordinator.
/// The second commit contains the receipt, and can fail.
const CITUS_WARNING: &str = "the database uses Citus, which is not supported for commits and transactional mode. \
    It can commit your writes on a worker and then fail to commit their receipt or response, so a retry may repeat \
    them";

impl Table {
    /// Checks the table's format, its indexes and constraints, and that the store's writes work.
    pub(super) async fn check(&self) -> Result<(), StoreError> {
        // An administrator may have replaced the tables since the store's first call, so the check must not trust what
        // is cached. `look_up` tests the records table again. Its result is saved only if the store has none yet.
        // `forget_table` makes the store search for the receipts table again on its next use.
        let resolved = self.look_up().await?;
        let _ = self.dialect.resolved.set(resolved);
        self.resolve().await?.receipts.forget_table();

        self.check_structure().await?;

        let mut session = self.acquire().await?;
        let Ok(tried) = timeout(MAINTENANCE_TIMEOUT, self.try_writes(session.start()?)).await else {
            return Err(session.time_out());
        };
        // After an error, the trial's transaction may be open, so the session stays busy and is closed.
        tried?;
        session.mark_idle();
        Ok(())
    }

    /// Inserts a trial record, extends its lease and stores a response in it, as a request would. Then runs the
    /// statement that deletes expired records, with a limit of 0, and rolls everything back.
    async fn try_writes(&self, connection: &mut PgConnection) -> Result<(), StoreError> {
        let name = self.name();
        let to_store_error = |error| self.to_store_error(error);
        let mut transaction =
            connection.begin_with("begin isolation level read committed").await.map_err(to_store_error)?;

        // The privileges are read first, because a failed write aborts the transaction.
        let query = sqlx::query_scalar(MISSING_PRIVILEGES).bind(&name).persistent(false);
        let missing_privileges: Option<String> = query.fetch_one(&mut *transaction).await.map_err(to_store_error)?;
        let explain = |verb, error| explain_failure(&name, verb, &error, missing_privileges.as_deref());

        for (verb, call) in trial_writes() {
            let rows = self.try_write(&mut transaction, &call).await.map_err(|error| explain(verb, error))?;
            if rows.is_empty() {
                return Err(failed_trial(&name, verb, "a row-level security policy or a trigger hides the row"));
            }
        }

        let values = purge_parameters(0, FROM_START);
        let purged = execute(&mut transaction, self.dialect.protocol, &self.statements().purge, &values).await;
        purged.map_err(|error| explain("purge", error))?;

        transaction.rollback().await.map_err(to_store_error)
    }

    /// Sends a trial write as a batch of one call, and returns its rows.
    async fn try_write(&self, connection: &mut PgConnection, call: &Call) -> Result<Vec<PgRow>, Error> {
        let statements = self.statements();
        let calls = slice::from_ref(call);
        let (statement, values) = match call.write.kind() {
            Kind::Claim => {
                let values = insert_or_read_parameters(&Claims::new(calls).undecided(), NO_LOCK_TIMEOUT);
                (&statements.insert_or_read, values)
            }
            Kind::Renew => (&statements.renew, renew_parameters(calls, NO_LOCK_TIMEOUT)),
            Kind::Complete => (&statements.complete, complete_parameters(calls, NO_LOCK_TIMEOUT)),
            Kind::Release => (&statements.release, release_parameters(calls, NO_LOCK_TIMEOUT)),
        };
        execute(connection, self.dialect.protocol, statement, &values).await
    }

    /// Fails if the receipts table exists, but the store's sessions have `session_replication_role = replica`. That
    /// turns foreign keys off, so receipts would not be deleted together with their record.
    pub(super) async fn check_foreign_keys(&self) -> Result<(), StoreError> {
        let access = self.describe_receipts().await?;
        if access.is_some_and(|access| access.is_replica) {
            return Err(StoreError::unavailable(diagnosed(NO_FOREIGN_KEYS)));
        }
        Ok(())
    }

    /// Fails if the receipts table or one of its partitions is unlogged, because a server crash would empty it.
    ///
    /// A migration does not fix that, because it would block writes while it rewrites the table.
    pub(super) async fn check_receipts_logged(&self) -> Result<(), StoreError> {
        let receipts = quoted(&self.receipts_name());
        // The column `name_hash` tells the store's table from another application's table of the same name.
        let find_unlogged = format!(
            "select c.oid::regclass::text from pg_class c \
             join pg_attribute on attrelid = c.oid and attname = 'name_hash' \
             where relpersistence = 'u' and relkind = 'r' and c.oid in ( \
                 select to_regclass({receipts}) union select relid from pg_partition_tree(to_regclass({receipts})))"
        );

        let Some(name) = self.query_text(&find_unlogged).await? else {
            return Ok(());
        };
        Err(StoreError::unavailable(format!(
            "the table {name} is unlogged, so a crash would erase the receipts of committed work; run \
             `alter table {name} set logged`"
        )))
    }

    /// Logs a warning if the database uses Citus, once for all stores on the pool.
    pub(super) async fn warn_of_citus(&self) -> Result<(), StoreError> {
        if self.query_text(FIND_CITUS).await?.is_some() {
            self.connections.warn_once(CITUS_WARNING);
        }
        Ok(())
    }
}

/// Returns the error for a trial write that has failed. It names the missing privileges if those are the cause.
fn explain_failure(table: &str, verb: &str, error: &Error, missing_privileges: Option<&str>) -> StoreError {
    if is_forbidden(error)
        && let Some(privileges) = missing_privileges
    {
        return failed_trial(table, verb, format_args!("its role lacks {privileges}"));
    }
    failed_trial(table, verb, error)
}
