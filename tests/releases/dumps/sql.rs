//! Dumps of the SQL databases.

use std::process::Command;

use async_trait::async_trait;
use support::sql::SqlPool;

use super::{Backend, without_times};

#[cfg(feature = "mysql")]
#[async_trait]
impl Backend for support::mysql::Database {
    fn url(&self) -> String {
        Self::url(self).to_owned()
    }

    fn dump(&self) -> String {
        let options = "--no-defaults --compact --hex-blob --skip-extended-insert -uroot -h127.0.0.1";
        let port = format!("-P{}", self.port);
        statements(Command::new("mariadb-dump").args(options.split(' ')).args([&port, &self.name]))
    }

    async fn load(&self, dump: &str) {
        load(self, dump, "utc_timestamp() + interval timestampdiff(second, updated_at, {}) second").await;
    }

    async fn records(&self) -> Vec<String> {
        records(&self.pool(1).await, "hex").await
    }

    async fn sql(&self) -> Option<Box<dyn SqlPool>> {
        Some(Box::new(self.pool(1).await))
    }
}

#[cfg(feature = "postgres")]
#[async_trait]
impl Backend for support::postgres::Database {
    fn url(&self) -> String {
        Self::url(self).to_owned()
    }

    fn dump(&self) -> String {
        statements(Command::new("pg_dump").args(["--inserts", "--no-owner", Self::url(self)]))
    }

    async fn load(&self, dump: &str) {
        load(self, dump, "now() + ({} - updated_at)").await;
    }

    async fn records(&self) -> Vec<String> {
        records(&self.pool(1).await, "").await
    }

    async fn sql(&self) -> Option<Box<dyn SqlPool>> {
        Some(Box::new(self.pool(1).await))
    }
}

#[async_trait]
impl Backend for support::sqlite::Folder {
    fn url(&self) -> String {
        format!("sqlite:{}", self.file().display())
    }

    fn dump(&self) -> String {
        statements(Command::new("sqlite3").arg(self.file()).arg(".dump"))
    }

    async fn load(&self, dump: &str) {
        // The releases left the file in this mode, which a dump does not record.
        let dump = format!("pragma journal_mode = wal;\n{dump}");
        load(self, &dump, "unixepoch() * 1000 + {} - updated_at").await;
    }

    async fn records(&self) -> Vec<String> {
        records(&self.pool().await, "hex").await
    }

    async fn sql(&self) -> Option<Box<dyn SqlPool>> {
        Some(Box::new(self.pool().await))
    }
}

/// `moved` is the new value of a time, with `{}` in place of its column.
async fn load(database: &dyn Backend, dump: &str, moved: &str) {
    database.sql().await.unwrap().run(dump).await;
    // On another connection, because a dump changes the settings of its own.
    let pool = database.sql().await.unwrap();
    let times = ["created_at", "lease_until", "expires_at", "purge_at", "updated_at"];
    let times = times.map(|column| format!("{column} = {}", moved.replace("{}", column))).join(", ");
    // What has to be settled never expires.
    pool.run(&format!("update idempotency_keys set {times} where idempotency_key not like 'refuse%'")).await;
    if dump.contains("idempotency_keys_receipts") {
        // A receipt belongs to the record that was created at its time.
        let follow = "update idempotency_keys_receipts set created_at = (select created_at from idempotency_keys k \
            where k.scope = idempotency_keys_receipts.scope \
            and k.idempotency_key = idempotency_keys_receipts.idempotency_key)";
        pool.run(follow).await;
    }
}

/// `hex` names the function that prints bytes. PostgreSQL needs none.
async fn records(pool: &dyn SqlPool, hex: &str) -> Vec<String> {
    let columns =
        format!("scope, idempotency_key, status, attempt, response_status, {hex}(request_hash), {hex}(response_body)");
    let query = format!("select concat_ws(' ', {columns}) from idempotency_keys");
    let line = |line: String| {
        let (start, body) = line.split_at(line.rfind([' ', 'x']).unwrap() + 1);
        let body = hex::encode(without_times(&hex::decode(body).unwrap()));
        format!("{start}{body}")
    };
    pool.column(&query, 0).await.into_iter().map(line).collect()
}

/// Returns the output of a dump tool, without comments and the commands that only its own client understands.
fn statements(tool: &mut Command) -> String {
    let output = tool.output().unwrap_or_else(|error| panic!("{tool:?}: {error}"));
    assert!(output.status.success(), "{output:?}");
    let is_sql = |line: &&str| !line.is_empty() && !["--", "\\", "/*"].iter().any(|start| line.starts_with(start));
    str::from_utf8(&output.stdout).unwrap().lines().filter(is_sql).flat_map(|line| [line, "\n"]).collect()
}
