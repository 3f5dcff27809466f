//! The SQL statements, each with the invariant that it keeps.
//!
//! `?` is a placeholder. Durations are in microseconds. Times are in UTC, whatever the time zone of the session. A time
//! from the year 9000 on means forever.
//!
//! At the end is how the table is created, and how an existing one is checked.

use std::{sync::Arc, time::Duration};

use super::session::{Session, Table, Value, fill};
use crate::store::{
    StoreError,
    sql::{
        FORMAT, missing,
        rows::Columns,
        server::{MARK, check_format},
    },
};

/// The identity of a record, and its columns in the order that `rows::live_record` expects.
const RECORD: &str = "scope, idempotency_key, expires_at <= utc_timestamp(6), token, request_hash, attempt, status, \
    response_body, \
    case when lease_until >= '9000-01-01' then null else timestampdiff(microsecond, utc_timestamp(6), lease_until) end";

/// The columns of a list. The length of the response is not included, because the server would have to read the
/// response for it.
const LISTED: &str = "scope, idempotency_key, attempt, status, response_status, null, \
    timestampdiff(microsecond, created_at, utc_timestamp(6)), \
    case when lease_until < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), lease_until) end, \
    case when expires_at < '9000-01-01' then timestampdiff(microsecond, utc_timestamp(6), expires_at) end";

/// Shows in the server's process list and logs which application a statement belongs to.
const TAG: &str = "/* tower-idempotency */ ";

/// The number of statements before those of a batch: `SETTINGS` and this one. It is not `begin`, because that opens a
/// block in Oracle mode.
pub(super) const BEGUN: usize = 2;
pub(super) const BEGIN: &str = "start transaction";

/// `completion_type` changes what a plain `commit` or `rollback` does, so these are explicit. `RESTORE` follows them.
pub(super) const COMMIT: &str = "commit and no chain no release";
pub(super) const ROLLBACK: &str = "rollback and no chain no release";

/// On MariaDB, precedes a statement that travels without others, and its commit. The settings apply only to the statement
/// that follows. With fewer statements, the server also sends fewer replies, each of which the client has to wake up for.
///
/// The first setting matters in a handler's transaction. Otherwise MariaDB may refuse to change the record, because the
/// renewal of its lease changed it after the transaction's first read. MariaDB does this by default since 11.6.
pub(super) const LIMITS: &str = "set statement /*M!110402 innodb_snapshot_isolation = off, */ \
    innodb_lock_wait_timeout = 1, lock_wait_timeout = ?, max_statement_time = ? for ";

/// Otherwise precedes all statements, and `RESTORE` follows them. Sets how long the server waits for the next statement,
/// for a row, and in total, and saves the settings of the session. The value is the time limit in seconds, given twice.
///
/// A locked row must not delay the other calls of its batch. The last two limits end statements that the store has
/// given up on. Otherwise, while a backup locks all tables, for example, each call would leave a thread on the server,
/// up to `max_connections`. MySQL has no `max_statement_time`, and skips these comments.
pub(super) const SETTINGS: &str = "/* tower-idempotency */ set @tower_idempotency_pause = @@session.wait_timeout, \
    @tower_idempotency_row = @@session.innodb_lock_wait_timeout, @tower_idempotency_lock = @@session.lock_wait_timeout, \
    session wait_timeout = 10, session innodb_lock_wait_timeout = 1, session lock_wait_timeout = ? \
    /*M!100600 , @tower_idempotency_statement = @@session.max_statement_time, session max_statement_time = ? */";

/// The start of `SETTINGS`.
pub(super) const SAVED: &str = "/* tower-idempotency */ set @";

/// Restores the settings that the session had before `SETTINGS`.
pub(super) const RESTORE: &str = "set session wait_timeout = @tower_idempotency_pause, \
    session innodb_lock_wait_timeout = @tower_idempotency_row, session lock_wait_timeout = @tower_idempotency_lock \
    /*M!100600 , session max_statement_time = @tower_idempotency_statement */";

/// All statements for one table.
#[derive(Debug, Clone)]
pub(super) struct Statements {
    /// Claims each record that is absent. Of concurrent claims, the primary key accepts only one. `ignore` applies to
    /// the others. Lengths are checked before, so nothing is truncated.
    ///
    /// The rows follow this text.
    pub(super) insert: Arc<str>,
    /// One such row: scope, key, token, hash, and three durations.
    pub(super) row: Arc<str>,
    /// Reads records. Their identities follow this text.
    pub(super) select: Arc<str>,
    /// Finds a record to lock it. Its identity follows this text.
    pub(super) lock: Arc<str>,
    /// Reads the records after a position by the primary key, so a page costs the same wherever it begins. First come
    /// the remaining records of the scope, and then those of later scopes, because neither server searches an index for
    /// a pair.
    ///
    /// Values: scope, key, scope, limit.
    pub(super) list: Arc<str>,
    /// Values: scope, key, limit. This is a separate statement, because with a last scope as another condition of
    /// `list`, MariaDB would read the whole index.
    pub(super) list_in_scope: Arc<str>,
    /// Claims one existing record. An abandoned record with the token that the claim names gets the next attempt, and
    /// an expired record counts as new. Of concurrent takeovers, only one still finds the old token. Assignments run
    /// from left to right, so a column is read before it is written.
    ///
    /// Values: token, hash, term, lifetime, unsettled time, scope, key, replaced token.
    pub(super) take_over: Arc<str>,
    /// Values: term, lifetime, unsettled time, new steps or nothing, scope, key, token. The expiry of the record moves by the same time as
    /// the lease.
    pub(super) renew: Arc<str>,
    /// Values: status, response, four times the retention, scope, key, token.
    ///
    /// `purge_at` is never later than `expires_at`, and here at most an hour earlier. If it is already in that range,
    /// it stays as it is, and so does its index.
    pub(super) complete: Arc<str>,
    /// Waits for a transaction that is about to commit a completion, so a release that is applied proves that there is
    /// none.
    ///
    /// Values: scope, key, token.
    pub(super) release: Arc<str>,
    /// Finds expired records by the index on `purge_at`, and skips those that others are removing. Each batch begins
    /// where the last one ended. While another session has an old snapshot open, the index keeps the entries of removed
    /// records, and each batch would otherwise read all of them again.
    ///
    /// Values: microseconds since 1970, limit.
    pub(super) due: Arc<str>,
    /// The identities follow this text.
    pub(super) delete: Arc<str>,
}

impl Statements {
    pub(super) fn new(table: &str) -> Self {
        let at = |micros: &str| format!("utc_timestamp(6) + interval {micros} microsecond");
        let fill = |text: &str| -> Arc<str> {
            let text = text.replace("{table}", table).replace("{record}", RECORD).replace("{listed}", LISTED);
            text.replace("{at}", &at("?")).into()
        };
        let named = |text: &str| fill(&format!("{TAG}{text}"));
        Self {
            insert: named(
                "insert ignore into {table} (scope, idempotency_key, status, attempt, token, request_hash, \
                 lease_until, expires_at, purge_at, created_at, updated_at) values ",
            ),
            row: fill("(?, ?, 'STARTED', 1, ?, ?, {at}, {at}, {at}, utc_timestamp(6), utc_timestamp(6))"),
            select: named("select {record} from {table} where "),
            lock: named("select 1 from {table} where "),
            list: named(
                "select {listed} from {table} force index (primary) where scope = ? and idempotency_key > ? or scope > ? \
                 order by scope, idempotency_key limit ?",
            ),
            list_in_scope: named(
                "select {listed} from {table} force index (primary) where scope = ? and idempotency_key > ? \
                 order by scope, idempotency_key limit ?",
            ),
            take_over: named(
                "update {table} set \
                 attempt = case when expires_at <= utc_timestamp(6) then 1 else attempt + 1 end, \
                 created_at = case when expires_at <= utc_timestamp(6) then utc_timestamp(6) else created_at end, \
                 status = 'STARTED', token = ?, request_hash = ?, response_status = null, \
                 response_body = case when expires_at > utc_timestamp(6) then response_body end, \
                 lease_until = {at}, expires_at = {at}, purge_at = {at}, updated_at = utc_timestamp(6) \
                 where scope = ? and idempotency_key = ? and (expires_at <= utc_timestamp(6) \
                 or status = 'STARTED' and token = ? and lease_until <= utc_timestamp(6))",
            ),
            renew: named(
                "update {table} set lease_until = {at}, expires_at = {at}, purge_at = least(purge_at, {at}), \
                 response_body = coalesce(nullif(?, x''), response_body), updated_at = utc_timestamp(6) where scope = ? and idempotency_key = ? and token = ? \
                 and status = 'STARTED' and expires_at > utc_timestamp(6)",
            ),
            complete: named(
                "update {table} set status = 'COMPLETED', response_status = ?, response_body = ?, \
                 expires_at = {at}, updated_at = utc_timestamp(6), \
                 purge_at = case when purge_at between {at} - interval 1 hour and {at} then purge_at \
                 else {at} end where scope = ? and idempotency_key = ? and token = ? \
                 and status = 'STARTED' and expires_at > utc_timestamp(6)",
            ),
            release: named(
                "delete from {table} where scope = ? and idempotency_key = ? and token = ? \
                 and status = 'STARTED' and expires_at > utc_timestamp(6)",
            ),
            due: named(
                "select scope, idempotency_key, timestampdiff(microsecond, '1970-01-01', purge_at) from {table} \
                 where purge_at between timestamp'1970-01-01 00:00:00' + interval ? microsecond and utc_timestamp(6) \
                 and expires_at <= utc_timestamp(6) order by purge_at limit ? for update skip locked",
            ),
            delete: named("delete from {table} where "),
        }
    }
}

// ---- the table ----

/// The time limit for a check. The caller may have a shorter one.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(30);

/// The name in the version of a server that is not MySQL.
const MARIADB: &str = "MariaDB";

/// The oldest versions that support `skip locked`.
const OLDEST_MARIADB: (u32, u32) = (10, 6);
const OLDEST_MYSQL: (u32, u32) = (8, 0);

/// The table as the store first saw it. Later changes to a session cannot redirect the statements to another table.
#[derive(Debug)]
pub(super) struct Resolved {
    schema: String,
    name: String,
    pub(super) statements: Statements,
    pub(super) is_mariadb: bool,
    /// The maximum size of one message in bytes.
    pub(super) max_packet: usize,
}

impl Table {
    /// Returns the name of the table for use in statements.
    pub(super) fn name(&self) -> String {
        match (self.resolved.get(), &self.schema) {
            (Some(resolved), _) => resolved.name.clone(),
            (None, Some(schema)) => format!("`{schema}`.`{}`", self.table),
            (None, None) => format!("`{}`", self.table),
        }
    }

    /// Returns the statement that creates the table. It can be repeated.
    ///
    /// Scope and key are bytes, because every collation that MySQL and MariaDB share treats some different texts as
    /// equal, for example texts that differ only in trailing spaces.
    pub(super) fn ddl(&self) -> String {
        let name = self.name();
        format!(
            "create table if not exists {name} (
    scope varbinary(512) not null comment 'the tenant, account or user of the key; empty without a scope',
    idempotency_key varbinary(1024) not null,
    status varchar(9) character set ascii not null comment 'STARTED until the response is stored, then COMPLETED',
    attempt int unsigned not null comment '1, and one more for each run after an interrupted one',
    token binary(16) not null comment 'the run that owns the record',
    request_hash binary(32) not null comment 'tells whether a retry is the same request',
    response_status smallint unsigned null,
    response_body longblob null comment 'the whole response, encoded by tower-idempotency',
    created_at datetime(6) not null comment 'UTC, as all times here',
    updated_at datetime(6) not null,
    lease_until datetime(6) not null comment 'if this is past and the status is STARTED, the run was interrupted',
    expires_at datetime(6) not null comment 'from this time on, the key counts as new',
    purge_at datetime(6) not null comment 'never later than expires_at; the purge finds expired records by this column',
    primary key (scope, idempotency_key),
    key purge_at (purge_at)
) engine = InnoDB row_format = dynamic comment = '{MARK}{FORMAT}';
"
        )
    }

    /// Creates the table. A table that has a newer format or belongs to another application is not changed.
    pub(super) async fn migrate(&self) -> Result<Resolved, StoreError> {
        let mut session = Session::new(self.connections.acquire().await.map_err(|error| self.failed(error))?);
        self.send(&mut session, SCHEMA_TIMEOUT, format!("{TAG}{}", self.ddl())).await?;
        self.find(&mut session).await
    }

    /// Checks that the server is new enough, and that the table exists and has this format.
    pub(super) async fn check(&self) -> Result<Resolved, StoreError> {
        self.find(&mut Session::new(self.connections.acquire().await.map_err(|error| self.failed(error))?)).await
    }

    /// Looks for the table. A table that was copied or restored without its comment is recognized by its columns.
    async fn find(&self, session: &mut Session) -> Result<Resolved, StoreError> {
        let schema = self.resolved.get().map(|resolved| &resolved.schema).or(self.schema.as_ref());
        // A literal has no collation of its own that could conflict.
        let schema =
            schema.map_or("database()".to_owned(), |schema| fill("_utf8mb4 ?", [Value::Bytes(schema.as_bytes())]));
        let place = format!("where table_schema = {schema} and table_name = '{}'", self.table);
        // Sent in its own transaction, which also ends in a session without `autocommit`.
        let ask = format!(
            "{BEGIN}; {TAG}select version(), @@max_allowed_packet, {schema}, \
             (select engine from information_schema.tables {place}), \
             (select table_comment from information_schema.tables {place}), \
             (select group_concat(column_name order by column_name separator ' ') from information_schema.columns {place}); \
             {COMMIT}"
        );
        let replies = self.send(session, SCHEMA_TIMEOUT, ask).await?;
        session.is_busy = false;
        let row = replies.get(1).and_then(|reply| reply.rows.first());
        let row = row.ok_or_else(|| StoreError::unavailable("the server did not report its version"))?;
        let text =
            |at: usize| row.bytes(at).map(|bytes| bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
        let version = text(0)?.unwrap_or_default();
        check_version(&version).map_err(StoreError::unavailable)?;
        let max_packet = row.number(1)?.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
        let (Some(schema), Some(engine)) = (text(2)?, text(3)?) else {
            return Err(StoreError::unavailable(missing("MySqlStore", &self.name(), None)));
        };
        check_format(&self.name(), text(4)?.as_deref(), text(5)?.as_deref())?;
        if engine != "InnoDB" {
            return Err(StoreError::unavailable(format!(
                "the table {} uses the engine {engine}, which has no transactions; change it to InnoDB",
                self.name()
            )));
        }
        let name = format!("`{}`.`{}`", schema.replace('`', "``"), self.table);
        Ok(Resolved {
            statements: Statements::new(&name),
            is_mariadb: version.contains(MARIADB),
            schema,
            name,
            max_packet,
        })
    }
}

fn check_version(version: &str) -> Result<(), String> {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return Err(format!("the server reports an unreadable version: {version:?}"));
    };
    let (kind, oldest) = if version.contains(MARIADB) { (MARIADB, OLDEST_MARIADB) } else { ("MySQL", OLDEST_MYSQL) };
    if (major, minor) < oldest {
        return Err(format!("{kind} {major}.{minor} is too old; {}.{} is needed", oldest.0, oldest.1));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_lack_what_is_needed_are_refused() {
        for good in ["10.11.14-MariaDB-0+deb12u2", "10.6.0-MariaDB", "11.4.2-MariaDB-log", "8.0.36", "8.4.0-commercial"]
        {
            assert_eq!(check_version(good), Ok(()), "{good}");
        }
        for (bad, says) in [
            ("10.5.28-MariaDB", "MariaDB 10.5 is too old; 10.6 is needed"),
            ("5.7.44-log", "MySQL 5.7 is too old; 8.0 is needed"),
            ("", "unreadable version"),
        ] {
            assert!(check_version(bad).unwrap_err().contains(says), "{bad}");
        }
    }
}
