//! Detects a connection pooler that would lose the store's prepared statements.
//!
//! sqlx prepares a statement once for each connection, and later runs it by name. A pooler such as PgBouncer in
//! transaction mode may send that later call to another server session. There the name is unknown, or belongs to
//! another client's statement. `PostgresStore::connect` then sends statements as text, and `PostgresStore::check` fails
//! with [`ADVICE`].
//!
//! Simply trying a prepared statement could run that other client's statement. So the probe asks these questions
//! instead:
//!
//! 1. Is there no pooler? Then all is well.
//! 2. Does the pooler *track* prepared statements, and prepare them again in each session? Then all is well too.
//! 3. Does the pooler share sessions among its clients? Each session has its own process ID, so the probe watches
//!    whether one connection sees two IDs, or two connections see the same one. If so, statements get lost.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection, Error, PgConnection, Row};
use tokio::time::{Instant, timeout};

use super::{
    dialect::Table,
    session::Session,
    sqlstate::{DUPLICATE_PREPARED_STATEMENT, has_code},
};
use crate::{
    random::random_uuid,
    store::{StoreError, Token, sql::server::MAINTENANCE_TIMEOUT},
};

/// The error for a store whose pooler loses prepared statements.
pub(super) const ADVICE: &str = "a connection pooler shares server sessions and loses prepared statements. Either set \
    `max_prepared_statements` in PgBouncer 1.21 or newer and keep sqlx's statement cache, or use session mode, or give \
    the store a dedicated pool and call `without_prepared_statements`";

/// Returns a row if no pooler is between the store and the server. sqlx sends this setting when it logs in, and a
/// pooler logs in without it.
pub(super) const IS_DIRECT: &str = "select from pg_settings where name = 'extra_float_digits' and source = 'client'";

/// How long to wait for a second connection. A pooler in session mode may have none left.
const SECOND_CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The time after which the probe stops sending queries in random order, once it has sent [`MIN_RANDOM_QUERIES`].
///
/// The probe holds two connections, which may be the application's whole pool, so it must not take long on a slow link.
const PROBE_TIME: Duration = Duration::from_millis(250);

/// How many queries the probe sends in random order even on a slow link.
const MIN_RANDOM_QUERIES: u32 = 6;

/// The most queries that the probe sends in random order. Each of them takes one bit of a random `u32`.
const MAX_RANDOM_QUERIES: u32 = u32::BITS;

/// One of the probe's two connections.
struct Client {
    session: Session,
    /// The process ID of the server session that the connection's first query has reached.
    pid: i32,
}

impl Table {
    /// Returns whether a prepared statement may be missing when it is executed, or may belong to another client.
    pub(super) async fn loses_statements(&self) -> Result<bool, StoreError> {
        let to_store_error = |error| self.to_store_error(error);
        let mut session = self.connections.acquire().await.map_err(to_store_error)?;

        let result_or_timeout = timeout(MAINTENANCE_TIMEOUT, keeps_prepared_statements(session.start()?)).await;
        let keeps_statements = session.finish(result_or_timeout)?.map_err(to_store_error)?;
        if keeps_statements {
            return Ok(false);
        }

        // A pooler in session mode tracks no statements either, but it does not need to.
        self.shares_sessions(session).await
    }

    /// Returns whether one client gets two server sessions, or two clients get the same one.
    async fn shares_sessions(&self, session: Session) -> Result<bool, StoreError> {
        let mut first = self.start_client(session).await?;

        // A round-robin pooler gives a client a different session each time, unless it has only one session.
        for _ in 0..2 {
            if self.reaches_other_session(&mut first).await? {
                return Ok(true);
            }
        }

        // A pooler in session mode makes a second client wait if it has no session left, so a timeout counts as "not
        // shared".
        let Ok(opened) = timeout(SECOND_CONNECTION_TIMEOUT, self.open_client()).await else {
            return Ok(false);
        };
        let mut second = opened?;
        if second.pid == first.pid {
            return Ok(true);
        }
        self.switches_in_random_order(&mut first, &mut second).await
    }

    /// Lets two clients send queries in random order, and returns whether one of them reaches another session.
    ///
    /// A fixed order such as A, B, A, B could match the pooler's own rhythm, for example if it resets one session while
    /// the other is in use. Each client would then always get the same session, although the sessions are shared.
    async fn switches_in_random_order(&self, first: &mut Client, second: &mut Client) -> Result<bool, StoreError> {
        // The first field of a random UUID has no fixed bits.
        let random_bits = random_uuid().as_fields().0;
        let mut fastest_round_trip = Duration::MAX;

        for sent in 0..MAX_RANDOM_QUERIES {
            // The time so far is estimated from the fastest round trip, so that one pause does not cut the probe short.
            if sent >= MIN_RANDOM_QUERIES && fastest_round_trip * sent > PROBE_TIME {
                break;
            }

            let bit = (random_bits >> sent) & 1;
            let client = if bit == 0 { &mut *first } else { &mut *second };
            let start = Instant::now();
            if self.reaches_other_session(client).await? {
                return Ok(true);
            }
            fastest_round_trip = fastest_round_trip.min(start.elapsed());
        }
        Ok(false)
    }

    async fn open_client(&self) -> Result<Client, StoreError> {
        let session = self.connections.acquire().await.map_err(|error| self.to_store_error(error))?;
        self.start_client(session).await
    }

    /// Sends a connection's first query, and remembers which server session it has reached.
    async fn start_client(&self, mut session: Session) -> Result<Client, StoreError> {
        let pid = self.backend_pid(&mut session).await?;
        Ok(Client { session, pid })
    }

    /// Sends a query, and returns whether it has reached another server session than the client's first query.
    async fn reaches_other_session(&self, client: &mut Client) -> Result<bool, StoreError> {
        Ok(self.backend_pid(&mut client.session).await? != client.pid)
    }

    async fn backend_pid(&self, session: &mut Session) -> Result<i32, StoreError> {
        let to_store_error = |error| self.to_store_error(error);
        let query = sqlx::raw_sql("select pg_backend_pid()").fetch_one(session.start()?);
        let result_or_timeout = timeout(MAINTENANCE_TIMEOUT, query).await;
        let row = session.finish(result_or_timeout)?.map_err(to_store_error)?;
        row.try_get(0).map_err(to_store_error)
    }
}

/// Returns whether the connection has no pooler, or one that tracks prepared statements.
async fn keeps_prepared_statements(connection: &mut PgConnection) -> Result<bool, Error> {
    let is_direct = sqlx::raw_sql(IS_DIRECT).fetch_optional(&mut *connection).await?.is_some();
    if is_direct {
        return Ok(true);
    }

    // A pooler that tracks prepared statements renames them. So this statement finds itself by a random mark in its
    // text, and returns a row if its name is not sqlx's.
    let mark = Token::random().as_uuid().simple().to_string();
    let find_renamed =
        format!("select from pg_prepared_statements where statement like '%{mark}%' and name not like 'sqlx%'");

    // Within a transaction, a pooler keeps the same session from preparing the statement to removing it.
    let mut transaction = connection.begin().await?;
    let is_renamed = match sqlx::query(AssertSqlSafe(find_renamed)).fetch_all(&mut *transaction).await {
        Ok(rows) => !rows.is_empty(),
        // Another client has prepared a statement with sqlx's name in this session.
        Err(error) if has_code(&error, DUPLICATE_PREPARED_STATEMENT) => false,
        Err(error) => return Err(error),
    };
    transaction.clear_cached_statements().await?;
    transaction.rollback().await?;
    Ok(is_renamed)
}
