//! Helps to tell a slow server from a dead connection.
//!
//! Suppose that a request is cancelled while its transaction is waiting for a reply. A background task keeps waiting,
//! so that the connection can return to its pool. If the server has vanished, that reply never comes, and the pool has
//! lost a connection. So `sql::transaction` regularly opens another connection, the *probe*, and asks for how long the
//! busiest session of the same user has been working. It gives up if the answer is less than half of its own wait.
//!
//! An answer that is too low would close a healthy connection. That can happen, because the server hides a session from
//! its user while it is in a trigger or a procedure, where it may be waiting for a row lock. So the answer is never
//! below half of the row lock timeout. With a timeout of 120 s, for example, it is at least 60 s, and the task waits
//! for at least 120 s.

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

/// Selects the seconds for which the busiest session of this user has been working, but at least half the lock timeout.
///
/// A proxy may send this query to a replica while the work runs on the primary. So a replica selects null, which means
/// "unknown". Aurora marks its replicas with `innodb_read_only`. `read_only` is compared as text, because it is a
/// number before MariaDB 12 and a text since.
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

/// The longest of the [`LOCK_TIMEOUTS`] that any pool has had. It guards no other data, so `Relaxed` is enough.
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

/// Asks a session for its row lock timeout, and stores that for its pool, unless it is already known.
///
/// `safeguards` calls this after it has begun a transaction and changed the session's settings. An error here would
/// make it return without restoring them, so errors are ignored, and the next transaction asks again.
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
