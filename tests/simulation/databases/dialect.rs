//! What differs between the databases: their drivers, their tables, and the errors that can be injected.

use async_trait::async_trait;
use sqlx::{AssertSqlSafe, Pool, Row};
use support::sql::{Kind, Stored};
use tower_idempotency::{Attempt, StepError, store::ReceiptStatement};

use crate::world::{
    SoldOut,
    Trouble::{self, *},
};

#[async_trait]
pub(super) trait Dialect: Stored {
    async fn migrate_receipts(pool: &Pool<Self>);

    /// Sends statements, and returns the first column of their rows.
    async fn send(connection: &mut Self::Connection, sql: &str) -> sqlx::Result<Vec<String>>;

    async fn add_receipt(connection: &mut Self::Connection, statement: ReceiptStatement) -> sqlx::Result<()>;

    async fn commit(attempt: &Attempt, pool: &Pool<Self>, closure: &dyn Closure<Self>) -> Committed;
}

type Committed = Result<Result<String, SoldOut>, StepError<sqlx::Error>>;

#[async_trait]
pub(super) trait Closure<DB: Dialect>: Sync {
    async fn run(&self, connection: &mut DB::Connection) -> Result<String, SoldOut>;
}

macro_rules! dialect {
    ($database:ty, $store:expr) => {
        #[async_trait]
        impl Dialect for $database {
            async fn migrate_receipts(pool: &Pool<Self>) {
                $store(pool.clone()).migrate_receipts().await.unwrap();
            }

            async fn send(connection: &mut Self::Connection, sql: &str) -> sqlx::Result<Vec<String>> {
                let rows = sqlx::raw_sql(AssertSqlSafe(sql.to_owned())).fetch_all(connection).await?;
                Ok(rows.iter().map(|row| row.get_unchecked(0)).collect())
            }

            async fn add_receipt(connection: &mut Self::Connection, statement: ReceiptStatement) -> sqlx::Result<()> {
                sqlx::query(AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(connection).await.map(drop)
            }

            async fn commit(attempt: &Attempt, pool: &Pool<Self>, closure: &dyn Closure<Self>) -> Committed {
                attempt.commit("book", pool, async |tx| Ok(closure.run(tx).await)).await
            }
        }
    };
}

#[cfg(feature = "mysql")]
dialect!(sqlx::MySql, tower_idempotency::MySqlStore::new);
#[cfg(feature = "postgres")]
dialect!(sqlx::Postgres, tower_idempotency::PostgresStore::new);
#[cfg(feature = "integrations")]
dialect!(sqlx::Sqlite, support::sqlite::patient);

/// Returns the tables of the application. A row of `writes` has no unique name, so a second write shows.
pub(super) fn tables(kind: Kind) -> String {
    let deferred = if kind == Kind::MySql { "" } else { "references parents deferrable initially deferred" };
    let locks: Vec<_> = (1..=200).map(|id| format!("({id}, 0)")).collect();
    format!(
        "create table parents (id int primary key);
         create table writes (history varchar(30) not null, entry varchar(30) not null, parent int {deferred});
         create index writes_of_history on writes (history);
         create table locks (id int primary key, changes int);
         insert into locks values {}",
        locks.join(", ")
    )
}

/// MySQL has no deferred constraints, and SQLite has neither deadlocks nor a connection to lose. The transaction of a
/// run has an isolation level without serialization failures.
pub(super) fn run_troubles(kind: Kind) -> &'static [Trouble] {
    match kind {
        Kind::Postgres => &[FailingStatement, DeferredConstraint, Deadlock, LostConnection],
        Kind::MySql => &[FailingStatement, Deadlock, LostConnection],
        Kind::Sqlite => &[FailingStatement, DeferredConstraint, OrRollback],
    }
}

/// MySQL serializes with locks, so its serialization failure is the deadlock.
pub(super) fn receipt_troubles(kind: Kind) -> &'static [Trouble] {
    match kind {
        Kind::Postgres => &[
            FailingStatement,
            DeferredConstraint,
            Deadlock,
            SerializationFailure,
            LostConnection,
            LostReply,
            LateCommit,
            NoCommit,
        ],
        Kind::MySql => &[FailingStatement, Deadlock, LostConnection, LostReply, LateCommit, NoCommit],
        Kind::Sqlite => &[FailingStatement, DeferredConstraint, SerializationFailure, LateCommit, NoCommit],
    }
}

/// Returns the statements that make an interrupted record 25 hours older. Its receipts belong to it by that time.
pub(super) fn age(kind: Kind, key: &str) -> String {
    let time = match kind {
        Kind::Postgres => "interval '25 hours'",
        Kind::MySql => "interval 25 hour",
        Kind::Sqlite => "25 * 3600 * 1000",
    };
    format!(
        "update idempotency_keys set created_at = created_at - {time}, updated_at = updated_at - {time},
         lease_until = lease_until - {time} where idempotency_key = '{key}' and status = 'STARTED';
         update idempotency_keys_receipts
         set created_at = (select created_at from idempotency_keys where idempotency_key = '{key}')
         where idempotency_key = '{key}'"
    )
}

/// Returns the statement with which a session ends itself.
pub(super) fn hang_up(kind: Kind) -> &'static str {
    if kind == Kind::MySql { "kill connection_id()" } else { "select pg_terminate_backend(pg_backend_pid())" }
}

/// Returns whether this is the error that the database has for a trouble.
pub(super) fn is_error_of(trouble: Trouble, error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return matches!((trouble, error), (LostConnection | LostReply, sqlx::Error::Io(_)));
    };
    let code = error.code().unwrap_or_default().into_owned();
    #[cfg(feature = "mysql")]
    let code = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>().map_or(code, |it| it.number().to_string());
    let codes: &[&str] = match trouble {
        FailingStatement | OrRollback => &["23502", "1048", "1299"],
        DeferredConstraint => &["23503", "787"],
        Deadlock => &["40P01", "1213"],
        SerializationFailure => &["40001", "517"],
        LostConnection | LostReply => &["57P01", "1927", "1317"],
        LateCommit | NoCommit => &[],
    };
    codes.contains(&&*code)
}
