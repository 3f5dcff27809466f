//! Takes a connection from the application's pool, even if the database server allows no new one.
//!
//! A store normally uses a small pool of its own, and *borrows* from the application's pool when that fails. A likely
//! cause is that the server has reached its connection limit. The open connections still become free again and again,
//! but a sqlx pool that has decided to log in ignores them. So a plain `Pool::acquire` would fail needlessly, in one of
//! two ways:
//!
//! | who is at its limit | what sqlx does | the remedy here |
//! | --- | --- | --- |
//! | PostgreSQL | repeats the login until its timeout | `acquire_when_idle` watches for an idle connection meanwhile |
//! | MySQL, or a proxy such as PgBouncer | fails at once | `acquire_despite_refusals` waits and tries again |
//!
//! [`Connections::acquire_from_application`] runs both remedies concurrently. The second one waits only while the
//! application's pool or the store's own pool (its *generation*) has an open connection.

use std::time::Duration;

use sqlx::{Database, Error, pool::PoolConnection};
use tokio::time::{Instant, error::Elapsed, sleep, timeout};

use super::{Connections, FALLBACK_DELAY, generation::PING_TIMEOUT, race};
use crate::{store::sql::retries::is_connection_limit, task::to_end};

/// How long a call waits for an open connection at the server's limit. By default, a whole store call times out after
/// 5 s (`store_timeout`). This is shorter, so that the log shows the server's error instead of that timeout.
const LIMIT_WAIT: Duration = Duration::from_secs(2);

/// How often a call at the server's limit looks for an idle connection. A pool cannot wait for one without logging in.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<DB: Database> Connections<DB> {
    /// Acquires a new or an idle connection from the application's pool, whichever is available first.
    pub(super) async fn acquire_from_application(&self) -> Result<PoolConnection<DB>, Error> {
        race(self.acquire_despite_refusals(), self.acquire_when_idle()).await
    }

    /// Returns whether a login with this error makes a call wait for an open connection, instead of failing at once.
    pub(crate) fn waits_after(&self, error: &Error) -> bool {
        is_connection_limit(error) && self.current_or_new_generation().has_open()
    }

    /// Acquires a connection. If the server refuses the login at its limit, this retries for as long as an open
    /// connection may become free. Meanwhile, the caller also waits for one of the stores' own connections.
    async fn acquire_despite_refusals(&self) -> Result<PoolConnection<DB>, Error> {
        let longest_wait = LIMIT_WAIT.min(self.application.options().get_acquire_timeout());
        let deadline = Instant::now() + longest_wait;

        loop {
            let acquired = match self.acquire_briefly().await {
                Ok(acquired) => acquired,
                // The brief try has timed out, so the pool is busy, or its connections are dead. The dead ones are
                // closed in the background, and this call waits with the pool's own timeout.
                Err(_) => {
                    self.current_or_new_generation().close_dead_in_application_pool();
                    self.application.acquire().await
                }
            };

            let is_at_limit = acquired.as_ref().is_err_and(is_connection_limit);
            if !is_at_limit || !self.may_get_open_connection(deadline) {
                return acquired;
            }

            // Wait for an idle connection, but only briefly, because the server may allow a new login before then.
            let next_login = Instant::now() + FALLBACK_DELAY;
            while self.application.num_idle() == 0
                && self.may_get_open_connection(deadline)
                && Instant::now() < next_login
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether there is time left before `deadline`, and an open connection that could become free.
    fn may_get_open_connection(&self, deadline: Instant) -> bool {
        Instant::now() < deadline && self.current_or_new_generation().has_open()
    }

    /// Takes a connection that becomes idle while the pool repeats a login. This never gives up.
    async fn acquire_when_idle(&self) -> Result<PoolConnection<DB>, Error> {
        // If the pool has idle connections, the concurrent `acquire_despite_refusals` is not logging in. It has taken
        // one of them, and is pinging it. Without this delay, a slow ping would make this call take a second one.
        if self.application.num_idle() > 0 {
            sleep(PING_TIMEOUT / 2).await;
        }

        loop {
            sleep(FALLBACK_DELAY).await;
            if self.application.num_idle() > 0
                && let Ok(Ok(connection)) = self.acquire_briefly().await
            {
                return Ok(connection);
            }
        }
    }

    /// Acquires a connection within [`PING_TIMEOUT`]. The outer error is that timeout, and the inner one is the pool's.
    ///
    /// sqlx closes a connection whose login or ping is cancelled. So if this future is dropped, `to_end` lets the try
    /// continue in the background.
    async fn acquire_briefly(&self) -> Result<Result<PoolConnection<DB>, Error>, Elapsed> {
        to_end(timeout(PING_TIMEOUT, self.application.acquire())).await
    }
}
