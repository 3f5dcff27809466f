//! Begins and rolls back the transactions in which the application's own statements run.
//!
//! Such a transaction can end early: the server rolls it back after a deadlock, and a statement such as `create table`
//! commits it. The application's later writes would then commit by themselves. So [`begin`] sets two safeguards:
//!
//! * A savepoint, which disappears with the transaction, and so shows whether the original transaction is still open.
//! * Session settings under which no later write commits, until [`ALLOW_WRITES`] restores them.
//!
//! `transaction` uses these functions for transactional mode, and `commit` uses them for `Attempt::commit`.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use sqlx::{AssertSqlSafe, Error, MySql, MySqlConnection, MySqlPool, Row, Transaction};

use super::session::{BEGIN, ROLLBACK};
use crate::store::sql::{
    connections::close_idle, mysql_number, pools::Pools, retries::is_read_only, server::send_ending,
    transaction::ended_early,
};

/// Sets the savepoint that exists for as long as the transaction does.
const SET_SAVEPOINT: &str = "savepoint tower_idempotency";

/// Fails with [`NO_SUCH_SAVEPOINT`] unless the original transaction is still open.
pub(super) const RELEASE_SAVEPOINT: &str = "release savepoint tower_idempotency";

pub(super) const NO_SUCH_SAVEPOINT: u16 = 1305;

/// Prevents later writes from committing after the transaction has ended.
///
/// Later transactions are read-only, except for the first one after a deadlock on MariaDB. With `autocommit` off, that
/// transaction does not commit either.
const REFUSE_LATER_WRITES: &str = "set session transaction read only; \
    set @tower_idempotency_autocommit = @@session.autocommit, session autocommit = 0";

/// Undoes [`REFUSE_LATER_WRITES`].
///
/// The session was writable before, because the run's claim was written with the same settings. These statements commit
/// an open transaction, so they must follow the commit or the rollback.
pub(super) const ALLOW_WRITES: &str =
    "set session transaction read write; set session autocommit = @tower_idempotency_autocommit";

/// Follows a completion or a receipt, and fails with [`OUT_OF_RANGE`] unless that statement has written its row.
///
/// The server then skips the rest of the message, which has the commit. `exp(1000)` overflows, which is an error in
/// every SQL mode. If the connection has broken in the meantime, `row_count()` is -1.
pub(super) const FAIL_UNLESS_WRITTEN: &str = "set @tower_idempotency_lost = exp(1000 * (row_count() <> 1))";

pub(super) const OUT_OF_RANGE: u16 = 1690;

/// Terminates the session, so that its pool closes the connection. The statement needs no privilege.
const KILL_SESSION: &str = "kill connection_id()";

/// Begins a transaction with its safeguards.
///
/// `start` is the statement that begins the transaction. The statements of `preamble` are sent before it, and each of
/// them has to end with a semicolon.
pub(super) async fn begin(
    pool: &MySqlPool,
    isolation: Option<&str>,
    preamble: &str,
    start: &str,
) -> Result<Transaction<'static, MySql>, Error> {
    let statements = begin_statements(isolation, preamble, start);
    let mut transaction = match pool.begin_with(AssertSqlSafe(statements.as_str())).await {
        Ok(transaction) => transaction,
        Err(error) if is_read_only(&error) => leave_old_primary(pool, &statements).await?,
        Err(error) => return Err(error),
    };
    remember_lock_timeout(pool, &mut transaction).await;
    Ok(transaction)
}

fn begin_statements(isolation: Option<&str>, preamble: &str, start: &str) -> String {
    let set_isolation = match isolation {
        Some(level) => format!("set transaction isolation level {level}; "),
        None => String::new(),
    };
    format!("{preamble}{set_isolation}{start}; {SET_SAVEPOINT}; {REFUSE_LATER_WRITES}")
}

/// Sends the statements of [`begin`] on one connection after another, and terminates each read-only session.
///
/// After a switchover, the pool still has its connections to the old primary. Closing the idle ones is not enough,
/// because a saturated pool has none. This fails once it has tried more connections than the pool had.
async fn leave_old_primary(pool: &MySqlPool, statements: &str) -> Result<Transaction<'static, MySql>, Error> {
    close_idle(pool);
    let mut retries_left = pool.size();
    loop {
        // A connection whose `begin_with` fails goes straight back to its pool, where it could not be terminated. So
        // this first begins a transaction that a read-only server accepts.
        let mut transaction = pool.begin_with(BEGIN).await?;
        let begin_again = AssertSqlSafe(format!("{ROLLBACK}; {statements}"));
        let Err(error) = sqlx::raw_sql(begin_again).execute(&mut *transaction).await else {
            return Ok(transaction);
        };
        if !is_read_only(&error) {
            return Err(error);
        }

        let _ = sqlx::raw_sql(KILL_SESSION).execute(&mut *transaction).await;
        if retries_left == 0 {
            return Err(error);
        }
        retries_left -= 1;
    }
}

/// Rolls a transaction back with the statements `rollback`, and restores its session.
///
/// Fails if the transaction had ended early. The server has then skipped `rollback`, so each statement of `clean_up` is
/// tried on its own instead.
pub(super) async fn undo(
    mut transaction: Transaction<'static, MySql>,
    rollback: &str,
    clean_up: &[String],
) -> Result<(), Error> {
    let Err(error) =
        send_ending::<MySql>(&mut transaction, &format!("{RELEASE_SAVEPOINT}; {rollback}; {ALLOW_WRITES}")).await
    else {
        return Ok(());
    };

    for statement in clean_up {
        let _ = send_ending::<MySql>(&mut transaction, statement).await;
    }
    let is_restored = send_ending::<MySql>(&mut transaction, &format!("{ROLLBACK}; {ALLOW_WRITES}")).await.is_ok();
    if !is_restored {
        // No other handler may get a session that could not be restored.
        let _ = send_ending::<MySql>(&mut transaction, KILL_SESSION).await;
    }
    Err(explain_early_end(error))
}

/// Replaces the error of a missing savepoint by one that says that the transaction has ended early.
pub(super) fn explain_early_end(error: Error) -> Error {
    if mysql_number(&error) == Some(NO_SUCH_SAVEPOINT) { ended_early() } else { error }
}

/// The row lock timeout of each pool's sessions, in seconds.
///
/// The probe for a vanished server needs this timeout, but cannot ask for it. A pool's hooks may raise the timeout, and
/// the probe's connection runs no hooks.
static LOCK_TIMEOUTS: Pools<MySql, OnceLock<u64>> = Pools::new();

/// The longest of the [`LOCK_TIMEOUTS`] that any pool has had.
static LONGEST_LOCK_TIMEOUT: AtomicU64 = AtomicU64::new(0);

/// Reads no table, so it does not fix the snapshot of the application's transaction.
const SELECT_LOCK_TIMEOUT: &str = r"select cast(@@innodb_lock_wait_timeout as unsigned)";

/// Asks a session for its row lock timeout, unless the timeout of its pool is already known.
///
/// Errors are ignored, because [`begin`] would leave the session unrestored if it returned one.
async fn remember_lock_timeout(pool: &MySqlPool, connection: &mut MySqlConnection) {
    let pool_timeout = LOCK_TIMEOUTS.of(pool);
    if pool_timeout.get().is_some() {
        return;
    }

    let Ok(rows) = sqlx::raw_sql(SELECT_LOCK_TIMEOUT).fetch_all(connection).await else { return };
    let Some(row) = rows.first() else { return };
    let Ok(seconds) = row.try_get(0) else { return };
    pool_timeout.get_or_init(|| seconds);
    LONGEST_LOCK_TIMEOUT.fetch_max(seconds, Ordering::Relaxed);
}

/// Returns how long the sessions of a pool wait for a row lock.
///
/// A pool may have begun no transaction with its current connect options, as after a new password. It then gets the
/// longest timeout of all pools.
pub(super) fn lock_timeout(pool: &MySqlPool) -> Duration {
    let known = LOCK_TIMEOUTS.of(pool).get().copied();
    Duration::from_secs(known.unwrap_or(LONGEST_LOCK_TIMEOUT.load(Ordering::Relaxed)))
}
