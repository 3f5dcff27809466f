//! Detects a connection pooler that shares sessions without tracking prepared statements.
//!
//! The store could instead run a prepared statement after the pooler has switched sessions, and see whether it fails.
//! That would be unsafe, because the statement's name might belong to another client's statement.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};
use tokio::time::timeout;

use super::session::{Session, Table};
use crate::store::{
    StoreError, Token,
    sql::{code, server::MAINTENANCE_TIMEOUT},
};

pub(super) const CURE: &str = "a connection pooler shares server sessions and loses prepared statements. Either set \
    `max_prepared_statements` in PgBouncer 1.21 or newer and keep sqlx's statement cache, or use session mode, or give \
    the store a dedicated pool and call `without_prepared_statements`";

/// sqlx sends this setting when it logs in, and a pooler logs in without it.
pub(super) const IS_DIRECT: &str = "select from pg_settings where name = 'extra_float_digits' and source = 'client'";

/// How long to wait for a second connection. A pooler in session mode may have none left.
const SECOND_TIMEOUT: Duration = Duration::from_secs(3);

impl Table {
    /// Returns whether a prepared statement may be missing when it is executed, or may belong to another client.
    pub(super) async fn loses_statements(&self) -> Result<bool, StoreError> {
        let failed = |error| self.failed(error);
        let mut session = self.connections.acquire().await.map_err(failed)?;
        let is_tracked = timeout(MAINTENANCE_TIMEOUT, is_direct_or_tracked(session.start()?)).await;
        if session.finish(is_tracked)?.map_err(failed)? {
            return Ok(false);
        }
        let shared = timeout(SECOND_TIMEOUT, async {
            // A round-robin pooler gives a client a different session each time, unless it has only one session. In
            // that case, or if it reuses the most recent session, it gives the same session to a second client.
            let first = self.pid(&mut session).await?;
            let mut other = None;
            for _ in 0..3 {
                if self.pid(&mut session).await? != first || self.pid(&mut session).await? != first {
                    return Ok(true);
                }
                let other = match &mut other {
                    Some(other) => other,
                    None => other.insert(self.connections.acquire().await.map_err(failed)?),
                };
                if self.pid(other).await? == first {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        shared.await.unwrap_or(Ok(false))
    }

    async fn pid(&self, session: &mut Session) -> Result<i32, StoreError> {
        let row = sqlx::raw_sql("select pg_backend_pid()").fetch_one(session.start()?).await;
        session.finish(Ok(row))?.and_then(|row| row.try_get(0)).map_err(|error| self.failed(error))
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
