//! Detects a connection pooler that shares sessions without tracking prepared statements.
//!
//! The store could instead run a prepared statement after the pooler has switched sessions, and see whether it fails.
//! That would be unsafe, because the statement's name might belong to another client's statement.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};
use tokio::time::{Instant, timeout};

use super::session::{Session, Table};
use crate::{
    random::random_uuid,
    store::{
        StoreError, Token,
        sql::{code, server::MAINTENANCE_TIMEOUT},
    },
};

pub(super) const CURE: &str = "a connection pooler shares server sessions and loses prepared statements. Either set \
    `max_prepared_statements` in PgBouncer 1.21 or newer and keep sqlx's statement cache, or use session mode, or give \
    the store a dedicated pool and call `without_prepared_statements`";

/// sqlx sends this setting when it logs in, and a pooler logs in without it.
pub(super) const IS_DIRECT: &str = "select from pg_settings where name = 'extra_float_digits' and source = 'client'";

/// How long to wait for a second connection. A pooler in session mode may have none left.
const SECOND_TIMEOUT: Duration = Duration::from_secs(3);

/// The probe holds two connections, which may be the application's whole pool. So on a slow link, it stops after
/// [`MIN_QUERIES`] once it has taken this long. Only the fastest round trip counts, so a pause does not cut it short.
const PROBE_TIME: Duration = Duration::from_millis(250);

/// The lowest number of queries that the probe sends in random order.
const MIN_QUERIES: u32 = 6;

impl Table {
    /// Returns whether a prepared statement may be missing when it is executed, or may belong to another client.
    pub(super) async fn loses_statements(&self) -> Result<bool, StoreError> {
        let failed = |error| self.failed(error);
        let mut session = self.connections.acquire().await.map_err(failed)?;
        let is_tracked = timeout(MAINTENANCE_TIMEOUT, is_direct_or_tracked(session.start()?)).await;
        if session.finish(is_tracked)?.map_err(failed)? {
            return Ok(false);
        }
        self.shares_sessions(session).await
    }

    /// Returns whether one client gets two server sessions, or two clients get the same one.
    async fn shares_sessions(&self, mut first: Session) -> Result<bool, StoreError> {
        let first_pid = self.pid(&mut first).await?;
        // A round-robin pooler gives a client a different session each time, unless it has only one session.
        if self.pid(&mut first).await? != first_pid || self.pid(&mut first).await? != first_pid {
            return Ok(true);
        }
        let opened = timeout(SECOND_TIMEOUT, async {
            let mut second = self.connections.acquire().await.map_err(|error| self.failed(error))?;
            self.pid(&mut second).await.map(|pid| (second, pid))
        });
        let Ok(opened) = opened.await else { return Ok(false) };
        let (mut second, second_pid) = opened?;
        if second_pid == first_pid {
            return Ok(true);
        }
        // A pooler that shares sessions chooses one regardless of which client asks. Its choices can match a fixed
        // order of clients, for example while it resets a session, so the order is random.
        let order = random_uuid().as_fields().0;
        let mut round_trip = Duration::MAX;
        for sent in 0..u32::BITS {
            if sent >= MIN_QUERIES && round_trip * sent > PROBE_TIME {
                break;
            }
            let start = Instant::now();
            let (session, pid) =
                if order >> sent & 1 == 0 { (&mut first, first_pid) } else { (&mut second, second_pid) };
            if self.pid(session).await? != pid {
                return Ok(true);
            }
            round_trip = round_trip.min(start.elapsed());
        }
        Ok(false)
    }

    async fn pid(&self, session: &mut Session) -> Result<i32, StoreError> {
        let query = sqlx::raw_sql("select pg_backend_pid()").fetch_one(session.start()?);
        let row = timeout(MAINTENANCE_TIMEOUT, query).await;
        session.finish(row)?.and_then(|row| row.try_get(0)).map_err(|error| self.failed(error))
    }
}

/// A pooler that tracks prepared statements renames them.
async fn is_direct_or_tracked(connection: &mut PgConnection) -> Result<bool, Error> {
    if sqlx::raw_sql(IS_DIRECT).fetch_optional(&mut *connection).await?.is_some() {
        return Ok(true);
    }
    let mark = Token::random().as_uuid().simple().to_string();
    let renamed =
        format!("select from pg_prepared_statements where statement like '%{mark}%' and name not like 'sqlx%'");
    let mut transaction = connection.begin().await?;
    let is_renamed = match sqlx::query(AssertSqlSafe(renamed)).fetch_all(&mut *transaction).await {
        Ok(rows) => !rows.is_empty(),
        // Another client has prepared a statement of this name.
        Err(error) if code(&error).as_deref() == Some("42P05") => false,
        Err(error) => return Err(error),
    };
    transaction.clear_cached_statements().await?;
    transaction.rollback().await?;
    Ok(is_renamed)
}
