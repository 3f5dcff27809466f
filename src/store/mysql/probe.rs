//! Finds out whether a server that does not respond on a connection is still working, or has vanished.
//!
//! `sql::transaction` asks that through the trait [`Server`], if the transaction of an ended run takes long to finish.
//! The answer depends on how long the pool's sessions wait for a row lock, so `safeguards` calls
//! [`remember_lock_timeout`] whenever it begins a transaction.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use sqlx::{MySql, MySqlConnection, MySqlPool, Row};

use crate::store::sql::{pools::Pools, server::Probe, transaction::Server};

/// Selects the seconds for which the busiest session of this user has been working.
///
/// Within a trigger or a procedure, a session is listed under the definer, and hidden from its own user. So the result
/// is at least half of the lock timeout, and the caller, which waits twice as long, outlasts one hidden wait.
///
/// A replica selects null, because a proxy may send this query there while the work runs on the primary. Aurora marks
/// its readers with `innodb_read_only`, and since MariaDB 12, `read_only` is a text.
const LONGEST_WORK: &str = r"
    select cast(if(@@innodb_read_only or concat(@@read_only) not in ('0', 'OFF'), null,
        greatest(max(time), @@innodb_lock_wait_timeout div 2)) as signed)
    from information_schema.processlist
    where command in ('Query', 'Prepare', 'Execute')
        and user = (select user from information_schema.processlist where id = connection_id())";

#[async_trait]
impl Server for MySqlPool {
    async fn longest_work(&self) -> Option<Duration> {
        static PROBES: Pools<MySql, Probe> = Pools::new();
        let longest = PROBES.of(self).ask(self, LONGEST_WORK).await?;

        // The query knows only the lock timeout of its own session, and the pool's sessions may have a longer one.
        Some(longest.max(lock_timeout(self) / 2))
    }
}

/// The row lock timeout of each pool's sessions, in seconds.
///
/// The probe cannot ask for this timeout, because a pool's hooks may raise it, and the probe's connection runs no
/// hooks.
static LOCK_TIMEOUTS: Pools<MySql, OnceLock<u64>> = Pools::new();

/// The longest of the [`LOCK_TIMEOUTS`] that any pool has had.
static LONGEST_LOCK_TIMEOUT: AtomicU64 = AtomicU64::new(0);

/// Returns how long the sessions of a pool wait for a row lock.
///
/// A pool may have begun no transaction with its current connect options, as after a new password. It then gets the
/// longest timeout of all pools.
fn lock_timeout(pool: &MySqlPool) -> Duration {
    let known = LOCK_TIMEOUTS.of(pool).get().copied();
    Duration::from_secs(known.unwrap_or(LONGEST_LOCK_TIMEOUT.load(Ordering::Relaxed)))
}

/// Selects the session's row lock timeout. It reads no table, so it does not fix the snapshot of the transaction.
const SELECT_LOCK_TIMEOUT: &str = r"select cast(@@innodb_lock_wait_timeout as unsigned)";

/// Asks a session for its row lock timeout, unless the timeout of its pool is already known.
///
/// Errors are ignored. The caller has just begun a transaction, and would leave the session unrestored if it failed.
pub(super) async fn remember_lock_timeout(pool: &MySqlPool, connection: &mut MySqlConnection) {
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
