//! Acquires a connection from the application's pool, even if the server allows no new one.
//!
//! Once a sqlx pool has decided to log in, it ignores the connections that become idle. At PostgreSQL's own limit, it
//! repeats the login until its timeout. At the limit of MySQL or of a pooler, it fails at once.

use std::time::Duration;

use sqlx::{Database, Error, pool::PoolConnection};
use tokio::time::{Instant, error::Elapsed, sleep, timeout};

use super::{Connections, FALLBACK_DELAY, first, generation::PING_TIMEOUT};
use crate::{store::sql::retries::is_connection_limit, task::to_end};

/// How long a call waits for an open connection at the server's limit. This is below the default `store_timeout`, so
/// that the log shows the server's error instead of a timeout.
const LIMIT_WAIT: Duration = Duration::from_secs(2);

/// How often that call looks for an idle connection. A pool cannot wait for one without logging in.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

type Acquired<DB> = Result<PoolConnection<DB>, Error>;

impl<DB: Database> Connections<DB> {
    pub(super) async fn acquire_from_application(&self) -> Acquired<DB> {
        first(self.wait_at_limit(), self.overtake_login()).await
    }

    /// Returns whether a call gets this error only after it has waited for an open connection.
    pub(crate) fn waits_after(&self, error: &Error) -> bool {
        is_connection_limit(error) && self.current().has_open()
    }

    /// Holds a refusal back while an open connection may become free. The caller waits for the stores' own meanwhile.
    async fn wait_at_limit(&self) -> Acquired<DB> {
        let deadline = Instant::now() + LIMIT_WAIT.min(self.application.options().get_acquire_timeout());
        let may_wait = || Instant::now() < deadline && self.current().has_open();
        loop {
            let acquired = match self.acquire_briefly().await {
                Ok(acquired) => acquired,
                // The pool is busy, or its connections are unresponsive.
                Err(_) => {
                    self.current().test_application();
                    self.application.acquire().await
                }
            };
            if !acquired.as_ref().is_err_and(is_connection_limit) || !may_wait() {
                return acquired;
            }
            // The limit may be over before any connection becomes idle.
            let next_login = Instant::now() + FALLBACK_DELAY;
            while self.application.num_idle() == 0 && may_wait() && Instant::now() < next_login {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Takes a connection that becomes idle while the pool repeats a login.
    async fn overtake_login(&self) -> Acquired<DB> {
        // A pool that still has an idle connection is not logging in, but testing the one that it has chosen.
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

    /// Not cancellable, because sqlx closes a connection whose login or ping is cancelled.
    async fn acquire_briefly(&self) -> Result<Acquired<DB>, Elapsed> {
        to_end(timeout(PING_TIMEOUT, self.application.acquire())).await
    }
}
