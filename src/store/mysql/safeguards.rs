//! Begins and rolls back the transactions in which a handler's own SQL runs.
//!
//! A handler's writes must commit together with the store's proof of them, or a retry would repeat them. But MySQL can
//! end a transaction early: a deadlock rolls it back, and a statement such as `create table` commits it. If the handler
//! goes on, each further write would commit by itself. So [`begin`] sets two safeguards:
//!
//! * A savepoint, which disappears with the transaction. Releasing it fails if the transaction has ended early.
//! * Session settings under which no write commits after the transaction has ended.
//!
//! ```text
//! begin:     start transaction; SET_SAVEPOINT; REFUSE_LATER_WRITES
//!            the handler's statements
//! commit:    RELEASE_SAVEPOINT; the store's write; FAIL_UNLESS_WRITTEN; commit; ALLOW_WRITES
//! rollback:  RELEASE_SAVEPOINT; rollback; ALLOW_WRITES
//! ```
//!
//! The store usually sends each of its lines as one message, and the server skips the rest of a message after an error.
//! So a failed test prevents the commit behind it. The modules `transaction` and `commit` build the commit from the
//! constants in this file.

use sqlx::{AssertSqlSafe, Error, MySql, MySqlPool, Transaction};

use super::{
    probe::remember_lock_timeout,
    session::{BEGIN, BEGIN_READ_WRITE, ROLLBACK},
};
use crate::store::sql::{
    connections::close_idle, mysql_number, retries::is_read_only, server::end_transaction, transaction::ended_early,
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
/// Turning `autocommit` on commits an open transaction, so these statements must follow the commit or the rollback.
///
/// The old access mode is not saved. It was read-write, because the store has already inserted the request's key with
/// the same settings.
pub(super) const ALLOW_WRITES: &str =
    "set session transaction read write; set session autocommit = @tower_idempotency_autocommit";

/// Fails with [`OUT_OF_RANGE`] unless the statement directly before it has written exactly one row.
///
/// The store's write matches no row if another request has taken the key over, which is no error by itself. This
/// statement then computes `exp(1000)`, which overflows in every SQL mode. It also fails if the connection has broken
/// in the meantime, because `row_count()` is then -1.
pub(super) const FAIL_UNLESS_WRITTEN: &str = "set @tower_idempotency_lost = exp(1000 * (row_count() <> 1))";

pub(super) const OUT_OF_RANGE: u16 = 1690;

/// Terminates the session, so that its pool closes the connection. The statement needs no privilege.
const KILL_SESSION: &str = "kill connection_id()";

/// Begins an ordinary transaction with its safeguards.
pub(super) fn begin(
    pool: &MySqlPool,
    isolation: Option<&str>,
) -> impl Future<Output = Result<Transaction<'static, MySql>, Error>> {
    begin_with(pool, isolation, "", BEGIN_READ_WRITE)
}

/// Begins a transaction with the statement `start`, and sets its safeguards.
///
/// The statements of `preamble` are sent first, and each of them has to end with a semicolon.
pub(super) async fn begin_with(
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

/// Tries to begin the transaction on one connection after another, and terminates each read-only session.
///
/// After a switchover, the pool still has its connections to the old primary, which is now read-only. Closing the idle
/// ones is not enough, because a saturated pool has none. This fails once it has tried more connections than the pool
/// had.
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

/// Rolls an ordinary transaction back, and restores its session. Fails if the transaction had ended early.
pub(super) fn undo(transaction: Transaction<'static, MySql>) -> impl Future<Output = Result<(), Error>> {
    undo_with(transaction, ROLLBACK, &[])
}

/// Rolls a transaction back with the statements `rollback`, and restores its session.
///
/// Fails if the transaction had ended early. The savepoint is then gone, and the server skips `rollback`. So each
/// statement of `clean_up` is sent in its own message, where its failure does not skip the others. An XA transaction
/// passes `xa end` and `xa rollback` there, for example.
pub(super) async fn undo_with(
    mut transaction: Transaction<'static, MySql>,
    rollback: &str,
    clean_up: &[String],
) -> Result<(), Error> {
    let Err(error) =
        end_transaction::<MySql>(&mut transaction, &format!("{RELEASE_SAVEPOINT}; {rollback}; {ALLOW_WRITES}")).await
    else {
        return Ok(());
    };

    for statement in clean_up {
        let _ = end_transaction::<MySql>(&mut transaction, statement).await;
    }
    let is_restored = end_transaction::<MySql>(&mut transaction, &format!("{ROLLBACK}; {ALLOW_WRITES}")).await.is_ok();
    if !is_restored {
        // No other handler may get a session that could not be restored.
        let _ = end_transaction::<MySql>(&mut transaction, KILL_SESSION).await;
    }
    Err(explain_early_end(error))
}

/// Replaces the error of a missing savepoint by one that says that the transaction has ended early.
pub(super) fn explain_early_end(error: Error) -> Error {
    if mysql_number(&error) == Some(NO_SUCH_SAVEPOINT) { ended_early() } else { error }
}
