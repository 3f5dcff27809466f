//! Dumps the database of each durable store, and loads such dumps.

use std::process::Command;

use base64::{Engine, prelude::BASE64_STANDARD};
use http::HeaderValue;
use redis::Commands;
use support::{mysql, postgres, redis_server, sql::SqlPool, sqlite};
use tower_idempotency::StoredResponse;

pub(super) const SQL_STORES: [&str; 3] = ["mysql", "postgres", "sqlite"];
pub(super) const STORES: [&str; 4] = ["mysql", "postgres", "redis", "sqlite"];

/// The database of one test.
pub(super) enum Database {
    MySql(mysql::Database),
    Postgres(postgres::Database),
    Redis(redis_server::Server),
    Sqlite(sqlite::Folder),
}

impl Database {
    /// A test that fails has printed on which store it was.
    pub(super) async fn empty(store: &str) -> Self {
        println!("on {store}");
        match store {
            "mysql" => Self::MySql(mysql::Server::shared().database().await),
            "postgres" => Self::Postgres(postgres::Server::shared().database().await),
            "redis" => Self::Redis(redis_server::Server::start(&[])),
            _ => Self::Sqlite(sqlite::Folder::new()),
        }
    }

    /// Loads a dump, and moves the times of each record as if it had just been written. Otherwise all would have expired.
    pub(super) async fn load(store: &str, dump: &str) -> Self {
        let database = Self::empty(store).await;
        let moved = match &database {
            Self::MySql(_) => "utc_timestamp() + interval timestampdiff(second, updated_at, {}) second",
            Self::Postgres(_) => "now() + ({} - updated_at)",
            Self::Sqlite(folder) => {
                // The releases left the file in this mode, which a dump does not record.
                folder.pool().await.run("pragma journal_mode = wal").await;
                "unixepoch() * 1000 + {} - updated_at"
            }
            Self::Redis(server) => {
                let mut connection = server.connection();
                for line in dump.lines() {
                    let (key, millis, value): (String, u64, String) = serde_json::from_str(line).unwrap();
                    let () = connection.pset_ex(key, BASE64_STANDARD.decode(value).unwrap(), millis).unwrap();
                }
                return database;
            }
        };
        database.pool().await.run(dump).await;
        let times = ["created_at", "lease_until", "expires_at", "purge_at", "updated_at"];
        let times = times.map(|column| format!("{column} = {}", moved.replace("{}", column))).join(", ");
        // On another connection, because a dump changes the settings of its own. What has to be settled never expires.
        database
            .pool()
            .await
            .run(&format!("update idempotency_keys set {times} where idempotency_key not like 'refuse%'"))
            .await;
        if dump.contains("idempotency_keys_receipts") {
            // A receipt belongs to the record that was created at its time.
            let follow = "update idempotency_keys_receipts set created_at = (select created_at from idempotency_keys k \
                where k.scope = idempotency_keys_receipts.scope \
                and k.idempotency_key = idempotency_keys_receipts.idempotency_key)";
            database.pool().await.run(follow).await;
        }
        database
    }

    pub(super) fn url(&self) -> String {
        match self {
            Self::MySql(database) => database.url().to_owned(),
            Self::Postgres(database) => database.url().to_owned(),
            Self::Redis(server) => server.url(),
            Self::Sqlite(folder) => format!("sqlite:{}", folder.file().display()),
        }
    }

    /// Returns the SQL from the database's own tool. For Redis, a line has a key, its time to live and its value.
    pub(super) fn dump(&self) -> String {
        match self {
            Self::MySql(database) => {
                let options = "--no-defaults --compact --hex-blob --skip-extended-insert -uroot -h127.0.0.1";
                let port = format!("-P{}", database.port);
                statements(Command::new("mariadb-dump").args(options.split(' ')).args([&port, &database.name]))
            }
            Self::Postgres(database) => {
                statements(Command::new("pg_dump").args(["--inserts", "--no-owner", database.url()]))
            }
            Self::Sqlite(folder) => statements(Command::new("sqlite3").arg(folder.file()).arg(".dump")),
            Self::Redis(server) => entries(server)
                .map(|(key, millis, value)| {
                    serde_json::json!([key, millis, BASE64_STANDARD.encode(value)]).to_string() + "\n"
                })
                .collect(),
        }
    }

    /// Returns the stored bytes of each record in sorted lines, without times and the random token.
    ///
    /// `adjust` can remove what an older release does not write.
    pub(super) async fn records(&self, adjust: fn(&[u8]) -> Vec<u8>) -> Vec<String> {
        let mut lines: Vec<_> = if let Self::Redis(server) = self {
            let line = |(key, _, value): (String, u64, Vec<u8>)| {
                let value = adjust(&with_century(value)).escape_ascii().to_string();
                format!("{key} {}", value.replace(value.split(' ').nth(2).unwrap(), "token"))
            };
            entries(server).map(line).collect()
        } else {
            let hex = if matches!(self, Self::Postgres(_)) { "" } else { "hex" };
            let columns = format!(
                "scope, idempotency_key, status, attempt, response_status, {hex}(request_hash), {hex}(response_body)"
            );
            let query = format!("select concat_ws(' ', {columns}) from idempotency_keys");
            let line = |line: String| {
                let (start, body) = line.split_at(line.rfind([' ', 'x']).unwrap() + 1);
                let body = hex::encode(adjust(&hex::decode(body).unwrap()));
                format!("{start}{body}")
            };
            self.pool().await.column(&query, 0).await.into_iter().map(line).collect()
        };
        lines.sort();
        lines
    }

    /// Returns what the shop's own transactions have committed, sorted. Redis has no such transactions.
    pub(super) async fn bookings(&self) -> Option<Vec<String>> {
        if matches!(self, Self::Redis(_)) {
            return None;
        }
        let mut entries = self.pool().await.column("select entry from bookings", 0).await;
        entries.sort();
        Some(entries)
    }

    pub(super) async fn pool(&self) -> Box<dyn SqlPool> {
        match self {
            Self::MySql(database) => Box::new(database.pool(1).await),
            Self::Postgres(database) => Box::new(database.pool(1).await),
            Self::Sqlite(folder) => Box::new(folder.pool().await),
            Self::Redis(_) => unreachable!("Redis has no SQL"),
        }
    }
}

fn entries(server: &redis_server::Server) -> impl Iterator<Item = (String, u64, Vec<u8>)> {
    let mut connection = server.connection();
    let mut keys: Vec<String> = connection.keys("*").unwrap();
    keys.sort();
    keys.into_iter().map(move |key| (key.clone(), connection.pttl(&key).unwrap(), connection.get(&key).unwrap()))
}

/// Returns the output of a dump tool, without comments and the commands that only its own client understands.
fn statements(tool: &mut Command) -> String {
    let output = tool.output().unwrap_or_else(|error| panic!("{tool:?}: {error}"));
    assert!(output.status.success(), "{output:?}");
    let is_sql = |line: &&str| !line.is_empty() && !["--", "\\", "/*"].iter().any(|start| line.starts_with(start));
    str::from_utf8(&output.stdout).unwrap().lines().filter(is_sql).flat_map(|line| [line, "\n"]).collect()
}

/// Removes the headers of steps that came with 0.1.3 or later, and that earlier versions skip.
pub(super) fn without_new_headers(bytes: &[u8]) -> Vec<u8> {
    without_headers(bytes, &["steps-within", "steps-version", "steps-notes"])
}

/// Up to 0.1.5, Redis has one lifetime for "until it is finished" and "for ever", which have their own since. So has
/// a key without a recovery, once a scan has marked it as stuck.
fn with_century(mut record: Vec<u8>) -> Vec<u8> {
    for lifetime in [b" 0003122064000000", b" 0007884000000000", b" 0006654096000000"] {
        if let Some(at) = record.windows(lifetime.len()).position(|field| field == lifetime) {
            record[at..at + lifetime.len()].copy_from_slice(b" 0003153600000000");
        }
    }
    record
}

/// Undoes what 0.1.4 adds: a header, and the hundred years for which Redis keeps a claim that `recover` can end.
pub(super) fn as_in_0_1_3(bytes: &[u8]) -> Vec<u8> {
    const CENTURY_MS: &[u8] = b" 0003153600000000\n";
    const WEEK_MS: &[u8] = b" 0000000604800000\n";
    let mut bytes = without_headers(bytes, &["steps-notes"]);
    if let Some(at) = bytes.windows(CENTURY_MS.len()).position(|field| field == CENTURY_MS) {
        bytes[at..at + WEEK_MS.len()].copy_from_slice(WEEK_MS);
    }
    bytes
}

/// Removes the times at which steps began, and the mark with which `recover_from` of 0.1.4 kept retries out.
pub(super) fn as_in_0_1_4(bytes: &[u8]) -> Vec<u8> {
    let is_from_decision = bytes.windows(8).any(|line| line == br#" "order""#);
    with_headers(bytes, |name, value| {
        let is_removed = |byte: &u8| match name {
            "steps-notes" => byte.is_ascii_digit(),
            "steps-owner" => *byte == b'!' && is_from_decision,
            _ => false,
        };
        Some(Vec::from_iter(value.as_bytes().iter().copied().filter(|byte| !is_removed(byte))).try_into().unwrap())
    })
}

/// Removes the times at which steps began.
pub(super) fn as_in_0_1_5(bytes: &[u8]) -> Vec<u8> {
    with_headers(bytes, |name, value| {
        let is_kept = |byte: &u8| name != "steps-notes" || !byte.is_ascii_digit();
        Some(Vec::from_iter(value.as_bytes().iter().copied().filter(is_kept)).try_into().unwrap())
    })
}

fn without_headers(bytes: &[u8], names: &[&str]) -> Vec<u8> {
    with_headers(bytes, |name, value| (!names.contains(&name)).then(|| value.clone()))
}

/// Changes or removes each header of the steps, which end the bytes.
fn with_headers(bytes: &[u8], change: impl Fn(&str, &HeaderValue) -> Option<HeaderValue>) -> Vec<u8> {
    const FIRST_NAME_AT: usize = 22;
    let Some(name) = bytes.windows(13).position(|name| name == b"steps-version") else { return bytes.to_vec() };
    let (before, steps) = bytes.split_at(name - FIRST_NAME_AT);
    let steps = StoredResponse::from_encoded(steps.to_vec()).unwrap();
    if steps.is_sealed() {
        return bytes.to_vec();
    }
    let mut steps = steps.to_response().unwrap();
    assert!(steps.headers().contains_key("steps-within"));
    let kept = steps.headers().iter().filter_map(|(name, value)| Some((name.clone(), change(name.as_str(), value)?)));
    *steps.headers_mut() = kept.collect();
    [before, StoredResponse::of(&steps).as_encoded()].concat()
}
