//! Acquires a connection from the application's pool, even if the server allows no new one.
//!
//! Once a sqlx pool has decided to log in, it ignores the connections that become idle. At PostgreSQL's own limit, it
//! repeats the login until its timeout. At the limit of MySQL or of a pooler, it fails at once. In both cases, a
//! call that borrows a connection would fail although an open one is about to become free. So `Connections::borrow`
//! acquires through this module, which also waits for the open connections.

use std::time::Duration;

use sqlx::{Database, Error, pool::PoolConnection};
use tokio::time::{Instant, error::Elapsed, sleep, timeout};

use super::{Connections, FALLBACK_DELAY, generation::PING_TIMEOUT, race};
use crate::{store::sql::retries::is_connection_limit, task::to_end};

/// How long a call waits for an open connection at the server's limit. This is below the default `store_timeout`, so
/// that the log shows the server's error instead of a timeout.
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
        is_connection_limit(error) && self.current_generation().has_open()
    }

    /// Acquires a connection. If the server refuses the login at its limit, this retries for as long as an open
    /// connection may become free. Meanwhile, the caller also waits for one of the stores' own connections.
    async fn acquire_despite_refusals(&self) -> Result<PoolConnection<DB>, Error> {
        let longest_wait = LIMIT_WAIT.min(self.application.options().get_acquire_timeout());
        let deadline = Instant::now() + longest_wait;

        loop {
            let acquired = match self.acquire_briefly().await {
                Ok(acquired) => acquired,
                // The pool is busy, or its connections are unresponsive.
                Err(_) => {
                    self.current_generation().test_application();
                    self.application.acquire().await
                }
            };

            let is_at_limit = acquired.as_ref().is_err_and(is_connection_limit);
            if !is_at_limit || !self.is_worth_waiting(deadline) {
                return acquired;
            }

            // The call also keeps logging in, because the server may allow a login before any connection becomes idle.
            let next_login = Instant::now() + FALLBACK_DELAY;
            while self.application.num_idle() == 0 && self.is_worth_waiting(deadline) && Instant::now() < next_login {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether there is time left before `deadline`, and an open connection that could become free.
    fn is_worth_waiting(&self, deadline: Instant) -> bool {
        Instant::now() < deadline && self.current_generation().has_open()
    }

    /// Takes a connection that becomes idle while the pool repeats a login. This never gives up.
    async fn acquire_when_idle(&self) -> Result<PoolConnection<DB>, Error> {
        // A pool that still has an idle connection is not logging in, but testing the one that it has chosen. Without
        // this delay, a slow ping would take a second connection from the pool.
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

    /// Acquires a connection within [`PING_TIMEOUT`]. If the future is dropped, the try continues in the background,
    /// because sqlx closes a connection whose login or ping is cancelled.
    async fn acquire_briefly(&self) -> Result<Result<PoolConnection<DB>, Error>, Elapsed> {
        to_end(timeout(PING_TIMEOUT, self.application.acquire())).await
    }
}
